"""Plug-ins and subclasses written for earlier releases keep working."""

import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox_mail import enqueue
from outbox_mail.manifests import Manifests
from outbox_mail.providers import ApiRejection, ErrorClass, HttpProvider, HttpResponse
from tests.support.guide_provider import assert_sends_and_classifies_errors
from tests.support.releases import list_release_cases


@pytest.mark.release
def test_documented_destination_works_without_pydantic(root: Path, format_5_release: Path) -> None:
    guide = (format_5_release / "docs/how-to/add-a-destination.md").read_text()
    lines = (
        "import sys; sys.modules['pydantic'] = None",
        re.findall(r"(?s)```python\n(.*?)```", guide)[0],
        "print(LinesDestination.from_table('lines', {'url': 'env:URL'}, {'URL': 'lines://events.jsonl'}).path)",
    )

    assert subprocess.check_output([sys.executable, "-c", "\n".join(lines)], cwd=root, text=True) == "events.jsonl\n"


def read_plugin_examples(release: Path) -> list[str]:
    guide = (release / "docs/how-to/add-a-provider.md").read_text()
    return re.findall(r"(?s)```python\n(.*?)```", guide)


def test_documented_provider_sends_and_classifies_errors(each_release_with_events: Path) -> None:
    namespace: dict[str, Any] = {}
    exec(read_plugin_examples(each_release_with_events)[0], namespace)

    assert_sends_and_classifies_errors(namespace["PigeonProvider"])


@pytest.mark.parametrize("release", list_release_cases(since="0.3.0.dev0"))
def test_documented_destination_passes_its_documented_test(
    request: pytest.FixtureRequest, release: str, tmp_path: Path
) -> None:
    *_, destination, test = read_plugin_examples(request.getfixturevalue(release))
    (tmp_path / "shop_lines.py").write_text(destination)
    (tmp_path / "test_lines.py").write_text(test)
    command = [sys.executable, "-m", "pytest", "-p", "no:django", "-W", "error:outbox_mail.:DeprecationWarning"]

    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stdout
    assert " passed" in result.stdout


def test_provider_can_override_judged() -> None:
    class PigeonProvider(HttpProvider):
        api = "https://api.pigeon.example"
        request = accepted = None

        def judged(self, answer: HttpResponse, code: str, words: str) -> ApiRejection:
            return ApiRejection(ErrorClass.OPERATOR, "no_credit", super().judged(answer, code, words).text)

    with closing(PigeonProvider.from_url("pigeon://key@")) as provider:
        assert provider.refusal(HttpResponse(400, body=b"no")) == ApiRejection(ErrorClass.OPERATOR, "no_credit", "no")


def test_manifests_subclass_can_override_completed(database_url: str, tmp_path: Path) -> None:
    class TurkishManifests(Manifests):
        def completed(self, message: Any) -> Any:
            return message | {"locale": "tr"}

    with psycopg.connect(database_url) as connection:
        enqueue(connection, to="ayse@example.com", template="HELLO", manifests=TurkishManifests(tmp_path))

        assert connection.execute("SELECT locale FROM email_messages").fetchall() == [("tr",)]
