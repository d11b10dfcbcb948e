"""An attachment's content type is validated in linear time."""

import pytest

from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.attachments.reference import Attachment

pytestmark = pytest.mark.bounds(cpu_seconds=1, memory_mb=50)


@pytest.mark.parametrize("crooked", ["a/b{}x", "a/b;{}x=", "a/b; c=d{};{}x"])
def test_content_type_with_many_spaces_is_validated_quickly(crooked: str) -> None:
    # The content type of an upload is untrusted.
    with pytest.raises(InvalidRequestError, match="is not a media type"):
        Attachment(filename="a", content_type=crooked.replace("{}", " " * 1_000_000), storage_ref="file:///files/a")
