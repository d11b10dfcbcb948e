"""A fake accounting API with one URL, where the token selects the company."""

import threading
from collections import defaultdict

from outbox_mail.testing.apis.server import FakeApi, ReceivedRequest, Reply


class CompanyApi(FakeApi):
    """Numbers each company's documents from 1. While ``gate`` is closed, it withholds its answers."""

    def __init__(self, **documents: dict[str, str]) -> None:
        super().__init__()
        self.documents: dict[str, dict[str, str]] = defaultdict(dict, documents)
        self.gate: threading.Event | None = None

    def answer(self, received: ReceivedRequest) -> Reply:
        documents = self.documents[received.headers["authorization"]]
        id_ = received.path.rpartition("/")[2] if received.method == "PUT" else str(len(documents) + 1)
        documents[id_] = received.json()["text"]
        if self.gate:
            self.gate.wait(20)
        return Reply(200, {"id": id_})
