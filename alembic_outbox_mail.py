"""The Alembic plug-in that keeps autogenerate away from the outbox's tables.

Every import of Alembic loads this module, so it imports outbox-mail only when a comparison starts.
Without the marker PYTEST_DONT_REWRITE, pytest would warn if another of its plug-ins had imported Alembic.
"""

from typing import Any

from alembic.util import DispatchPriority, PriorityDispatchResult

lazy from outbox_mail.alembic import protect_outbox


def setup(plugin: Any) -> None:
    """Register the comparator. Alembic enables it because the entry point's name matches ``alembic.autogenerate.*``."""

    def compare(context: Any, _operations: Any) -> PriorityDispatchResult:
        if context.dialect.name == "postgresql":
            protect_outbox(context)
        return PriorityDispatchResult.CONTINUE

    plugin.add_autogenerate_comparator(compare, "autogenerate", priority=DispatchPriority.FIRST)
