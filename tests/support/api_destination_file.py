"""A destinations file with one API destination that has a long deadline and one slot."""

import pytest

FILE = """
[destinations.erp]
events = ["*"]
url = "{url}"
allow = ["127.0.0.1"]
call = "tests.support.api_functions:send"
deadline_seconds = 600
concurrency = 1
"""


@pytest.fixture
def path(server, tmp_path):
    (tmp_path / "destinations.toml").write_text(FILE.format(url=server.url))
    return tmp_path / "destinations.toml"
