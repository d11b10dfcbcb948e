"""The imports documented in 0.1.0 still work, and there are no import cycles."""

from __future__ import annotations

import subprocess
import sys
from graphlib import TopologicalSorter

import grimp
import pytest

DOCUMENTED = {
    "outbox_mail": "Attachment InvalidRequestError MessageRequest OutboxMailError Priority aenqueue aenqueue_many"
    " enqueue enqueue_many errors",
    "outbox_mail.cli.app": "app",
    "outbox_mail.embedded": "PostgresServer RedisServer ports",
    "outbox_mail.embedded.process": "lock_file release spawn",
    "outbox_mail.errors": "EmbeddedError ErrorClass OutboxMailError",
    "outbox_mail.mail.providers.base": "Capabilities Composed SendResult",
    "outbox_mail.mail.providers.handing": "require_carriable",
    "outbox_mail.mail.providers.http.answers": "Answer",
    "outbox_mail.mail.providers.http.provider": "HttpProvider Refusal Request json_bytes",
    "outbox_mail.mail.providers.memory": "MemoryProvider",
    "outbox_mail.mail.providers.email_parts": "parts_of",
    "outbox_mail.mail.providers.registry": "capabilities_of own_schemes",
    "outbox_mail.mail.tables": "metadata",
    "outbox_mail.mail.templates": "Templates",
    "outbox_mail.manifests": "Manifests",
    "outbox_mail.observe.catalogue": "METRICS",
    "outbox_mail.observe.log_signals": "LEVELS event_name",
    "outbox_mail.observe.table": "GAUGES",
    "outbox_mail.operations.migrate": "migrate",
    "outbox_mail.operations.preview": "wanted_sample",
    "outbox_mail.outbox": "signals",
    "outbox_mail.outbox.signals": "Signal",
    "outbox_mail.settings": "ENV_PREFIX Settings",
    "outbox_mail.testing.apis.server": "ApiServer Reply",
    "outbox_mail.testing.asked": "asked_for rendered",
    "outbox_mail.testing.conformance": "Case ProviderConformance",
    "outbox_mail.testing.inbox.page": "Inbox",
    "outbox_mail.testing.inbox.messages": "Received",
    "outbox_mail.testing.sink": "Sink",
}


@pytest.mark.parametrize("module", DOCUMENTED)
def test_documented_import_still_works(module: str) -> None:
    names = DOCUMENTED[module].split()

    found = __import__(module, fromlist=names)

    assert [name for name in names if not hasattr(found, name)] == []


def test_no_import_cycles() -> None:
    graph = grimp.build_graph("outbox_mail", "relay", "tasks", cache_dir=None)

    # Raises an error that names the cycle. Unlike `make lint`, this includes each package's __init__.
    TopologicalSorter({module: graph.find_modules_directly_imported_by(module) for module in graph.modules}).prepare()


@pytest.mark.slow
@pytest.mark.parametrize("module", ["outbox_mail.providers", "outbox_mail.destinations"])
def test_plugin_api_imports_without_the_http_extra_and_has_all_its_names(module: str) -> None:
    program = f"import sys, {module}; assert 'httptools' not in sys.modules; from {module} import *"

    subprocess.run([sys.executable, "-c", program], check=True)


def test_producer_reads_no_sql_file() -> None:
    """A frozen application bundles the package's modules, but not its data files."""
    program = """
import sys
sys.addaudithook(lambda event, values: event == "open" and str(values[0]).endswith(".sql") and print(values[0]))
from outbox_mail import cancel, emit, enqueue
import outbox_mail.mail.tables
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == ""
