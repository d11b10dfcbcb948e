"""A third-party destination that posts events to ``plain://127.0.0.1:PORT/NAME``."""

import json
import threading
from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit

from outbox_mail.destinations import DestinationCapabilities, ErrorClass, ProviderError, SendResult


class Plain:
    capabilities = DestinationCapabilities()

    def __init__(self, url):
        self.place, self.path = urlsplit(url).netloc, urlsplit(url).path
        self.own = threading.local()

    @classmethod
    def from_table(cls, _name, table, _environment):
        return cls(table["url"])

    def send(self, event, deadline):
        body = {
            "id": str(event.id),
            "type": event.type,
            "subject": "/".join(event.entity),
            "subjectsequence": str(event.sequence),
            "data": json.loads(event.data),
        }
        try:
            status = self.post(json.dumps(body).encode(), deadline.remaining_seconds())
        except ConnectionRefusedError as error:
            raise ProviderError(
                "http_connect_failed", "refused", error_class=ErrorClass.UNAVAILABLE, is_connection_failure=True
            ) from error
        except (OSError, HTTPException) as error:
            raise ProviderError("http_lost", "no answer", error_class=ErrorClass.UNKNOWN) from error
        if status >= 500:
            raise ProviderError(f"http_{status}", "it failed", error_class=ErrorClass.TRANSIENT)
        if status >= 400:
            raise ProviderError(f"http_{status}", "it refused")
        return SendResult.all_accepted(event.recipients)

    def post(self, body, seconds):
        kept = getattr(self.own, "kept", None)
        if kept is None:
            kept = self.own.kept = HTTPConnection(self.place, timeout=seconds)
        try:
            kept.request("POST", self.path, body)
            answer = kept.getresponse()
            answer.read()
        except BaseException:
            kept.close()
            self.own.kept = None
            raise
        return answer.status

    def close(self):
        pass
