"""Renamed fields of public classes remain usable under their released names."""

from __future__ import annotations

from dataclasses import fields, replace
from typing import Any
from uuid import uuid4

import pytest

from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.templates import TemplatePolicy
from outbox_mail.providers import ComposedEmail

EMAIL = ComposedEmail(uuid4(), "<1@example.com>", "shop@example.com", ["ada@example.com"], b"")
CONTENT = RenderedContent("Hello", "Hello, Ada", None)


@pytest.mark.parametrize(
    ("instance", "old", "new"),
    [
        (EMAIL, "made_of", "template_snapshot_id"),
        (EMAIL, "remains", "redacted_parameters"),
        (CONTENT, "made_of", "template_snapshot"),
        (CONTENT, "stand_ins", "placeholders"),
        (TemplatePolicy(), "copies_matter", "duplicates_matter"),
    ],
)
def test_old_name_works_as_an_attribute_and_as_an_argument(instance: Any, old: str, new: str) -> None:
    value = object()
    others = {each.name: getattr(instance, each.name) for each in fields(instance) if each.name != new}

    for built in (type(instance)(**others, **{old: value}), replace(instance, **{old: value})):
        assert getattr(built, new) is value
        assert getattr(built, old) is value
