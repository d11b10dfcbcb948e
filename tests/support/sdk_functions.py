"""A destination's function that calls a vendor's SDK, which has no timeout and ignores the deadline."""

import json
import os
from contextlib import closing
from http.client import HTTPConnection

from outbox_mail.events import ApiEvent


def send(event: ApiEvent, _client: None) -> None:
    """Post the event to the path ``/erp`` of the receiver whose port is in ``SDK_PORT``."""
    body = {"id": str(event.id), "type": event.type, "subject": event.entity[1], "subjectsequence": event.sequence}
    with closing(HTTPConnection("127.0.0.1", int(os.environ["SDK_PORT"]))) as connection:
        connection.request("POST", "/erp", json.dumps(body))
        connection.getresponse().read()
