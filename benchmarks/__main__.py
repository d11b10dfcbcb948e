"""``python -m benchmarks NAME [--json]``: run one measurement; its exit code is 1 when it falls short of a target."""

from __future__ import annotations

import sys
from importlib import import_module

NAMES = (
    "backlog",
    "capacity",
    "compose",
    "emit",
    "enqueue",
    "events",
    "isolation",
    "latency",
    "limits",
    "people",
    "relay",
    "retention",
    "send",
    "servers",
)
_MODULES = {"people": "operator_queries", "servers": "postgres_builds"}


def main(arguments: list[str] | None = None) -> int:
    """Hand over to the measurement; 2 for a wrong call."""
    given = sys.argv[1:] if arguments is None else arguments
    if given[:1] in (["-h"], ["--help"]):
        print(f"usage: python -m benchmarks NAME [--json]\n\nnames: {', '.join(NAMES)}")
        return 0
    if not given or given[0] not in NAMES:
        print(f"Name a measurement: {', '.join(NAMES)}", file=sys.stderr)
        return 2
    module = import_module(f"benchmarks.{_MODULES.get(given[0], given[0])}")
    return int(module.main(given[1:]))


if __name__ == "__main__":
    sys.exit(main())
