"""The public Python API of each release still imports without a warning and accepts the same arguments."""

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.compat.interface import is_compatible, list_parameters
from tests.support.releases import read_manual, run_script

# Applications receive these objects from public functions and fixtures without importing their classes.
RETURNED_CLASSES = (
    "events.consumers.Consumer",
    "events.event.Outgoing",
    "events.standing.Standing",
    "http.options.HttpOptions",
    "mail.message.Message",
    "mail.providers.parts.Contact",
    "mail.providers.parts.File",
    "mail.providers.parts.Parts",
    "mail.templates.manifest.Manifest",
    "operations.holds.Lifted",
    "operations.preview.Wanted",
    "operations.revisions.Revision",
    "testing.arriving.Arriving",
    "testing.deployment.Deployment",
    "testing.outbox.AskedEvent",
    "testing.outbox.AskedMail",
    "testing.outbox.AskedOutbox",
)
# 0.2.0 changed these undocumented parts of 0.1.0, so they are compared with 0.2.0 only.
CHANGED_IN_0_2_0 = (
    "mail.templates.TemplatePolicy",
    "mail.templates.Templates:is_at_hand",
    "mail.templates.Templates:render",
    "operations.holds.Hold",
    "testing.sink.Behaviour",
)
# Undocumented members of 0.3.0.dev0 that only the worker's own code used.
CHANGED_IN_0_3_0 = (
    "mail.message.Message:locked_at",
    "service.tasks.heartbeat.HeartbeatStep:start_heartbeat_thread",
)


def find_public_names(release: Path) -> Iterator[str]:
    """Yield everything that the release documents, exports in an ``__all__`` or imports in its examples."""
    manual = read_manual(release)
    examples = "\n".join(file.read_text() for file in (release / "examples").rglob("*.py"))
    yield from re.findall(r"(?<!from )\b(?:pytest_)?outbox_mail\b(?:\.\w+)*", manual)
    yield from (f"outbox_mail.errors.{name}" for name in re.findall(r"(?m)^\| `(\w+Error)` \|", manual))
    for module, names in re.findall(r"(?m)^\s*from (outbox_mail[\w.]*) import ([\w, ]+|\([^)]+)", manual + examples):
        yield from (f"{module}.{name}" for name in re.findall(r"\w+", names))
    for package in ("outbox_mail", "relay", "tasks"):
        for file in (release / package).rglob("*.py"):
            if re.search(r"(?m)^__all__\b", file.read_text()):
                yield ".".join(file.relative_to(release).with_suffix("").parts).removesuffix(".__init__")


def test_public_names_keep_their_members_and_arguments(
    root: Path, each_release: Path, released: Path, format_8_release: Path
) -> None:
    returned = {f"outbox_mail.{name}" for name in RETURNED_CLASSES}
    old = run_script("interface.py", each_release, sorted({*find_public_names(each_release), *returned}))["names"]
    # Applications construct neither these objects nor signals.
    received = returned | {name for name in old if name.startswith("outbox_mail.outbox.signals.")}

    current = run_script("interface.py", root, [name for name in old if ":" not in name])

    new = current["names"]
    for name in {released: CHANGED_IN_0_2_0, format_8_release: CHANGED_IN_0_3_0}.get(each_release, ()):
        del old[f"outbox_mail.{name}"]
    assert {"outbox_mail.enqueue", "outbox_mail.InvalidRequestError:field"} <= old.keys()
    assert {
        "missing": sorted(old.keys() - new.keys()),
        "deprecated": sorted(set(current["deprecated"]) - returned),
        "incompatible": sorted(
            name
            for name in old.keys() & new.keys() - received
            if old[name] is not None and not is_compatible(old[name], new[name])
        ),
    } == {"missing": [], "deprecated": [], "incompatible": []}


def test_deprecated_path_is_detected(root: Path) -> None:
    names = ["outbox_mail.enqueue", "outbox_mail.misspelt"]

    assert run_script("interface.py", root, names)["deprecated"] == ["outbox_mail.misspelt"]


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        pytest.param(lambda a, b=0, c=0: (a, b, c), True, id="optional added"),
        pytest.param(lambda a, c=0: (a, c), False, id="renamed"),
        pytest.param(lambda b=0, a=0: (a, b), False, id="reordered"),
        pytest.param(lambda a, b: (a, b), False, id="now required"),
        pytest.param(lambda a, *, b=0: (a, b), False, id="now keyword-only"),
    ],
)
def test_signature_change_is_detected(changed: Callable[..., Any], expected: bool) -> None:
    assert is_compatible(list_parameters(lambda a, b=0: (a, b)), list_parameters(changed)) is expected
