"""Runs the job that removes unreferenced attachment files."""

from typing import Any

from outbox_mail.mail.attachments.cleanup import remove_unreferenced_files
from outbox_mail.outbox.signals import FilesRemoved

CleanupHarness = Any


def run_file_removal(harness: CleanupHarness, **changes: Any) -> int:
    changes.setdefault("grace_seconds", 0)
    return remove_unreferenced_files(harness.connection, harness.stores, harness.signals, **changes)


def list_removal_signals(harness: CleanupHarness) -> list[FilesRemoved]:
    return [signal for signal in harness.emitted_signals if isinstance(signal, FilesRemoved)]
