"""A ``MemoryErp`` behind HTTP, so that several processes can share it."""

from types import SimpleNamespace

import httpx2

from outbox_mail.sync import Api
from tests.support.memory_erp import MemoryErp, Records
from tests.support.mock_apis.server import MockApi, Request, Response


class ServedMemoryErp(MockApi):
    """A POST calls the ``Api`` method that its path names. A GET returns all records."""

    def __init__(self) -> None:
        super().__init__()
        self._erp = MemoryErp("")

    def handle(self, request: Request) -> Response:
        if request.method == "GET":
            return Response(200, [(key, dict(record)) for key, record in self._erp.records.items()])
        method, call = request.path.removeprefix("/api/"), request.parse_json()
        self.counts[method] += 1
        api = self._erp.api(SimpleNamespace(account=call["account"]), None)
        return Response(200, {"result": getattr(api, method)(*call["arguments"])})


class ServedApi(Api):
    search_delay_seconds = 0

    def fetch(self, kind, remote_id):
        return self._call("fetch", kind, remote_id)

    def search(self, kind, references):
        return self._call("search", kind, references)

    def create(self, kind, fields):
        return self._call("create", kind, fields)

    def update(self, kind, record, changes):
        self._call("update", kind, record, changes)

    def delete(self, kind, record):
        self._call("delete", kind, record)

    def _call(self, method, *arguments):
        return self.client.post(method, json={"account": self.event.account, "arguments": arguments}).json()["result"]


def fetch_records(client: httpx2.Client) -> Records:
    return {tuple(key): record for key, record in client.get("/").json()}
