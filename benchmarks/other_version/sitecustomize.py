"""Record where a process finds the service's packages. Python imports this module at startup from ``PYTHONPATH``."""

import os
import sys
from collections.abc import Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType

_NAMES = frozenset({"outbox_mail", "relay", "tasks", "celeryconfig"})


class ImportRecorder:
    """An import hook that appends to the file named by ``IMPORT_LOG`` and leaves the import to Python."""

    def find_spec(self, name: str, path: Sequence[str] | None, _target: ModuleType | None = None, /) -> None:
        """Record the name and location of one of the service's packages, under either of its import names."""
        short_name = name.removeprefix("outbox_mail.service.")
        if short_name in _NAMES and (spec := PathFinder.find_spec(name, path)):
            with Path(os.environ["IMPORT_LOG"]).open("a", encoding="utf-8") as log:
                log.write(f"{short_name} {spec.origin}\n")


sys.meta_path.insert(0, ImportRecorder())
