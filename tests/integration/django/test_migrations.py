"""Django's migrations cover the Alembic revisions."""

import re
from pathlib import Path


def test_every_migration_has_django_counterpart(root: Path) -> None:
    revisions = {path.name[:4] for path in (root / "migrations/versions").glob("0*.py")}
    code = "".join(path.read_text() for path in (root / "outbox_mail/django/migrations").glob("0*.py"))

    # File names prove nothing, because Django has extra migrations that only change model state.
    assert set(re.findall(r'build_(?:upgrade|optional)_operation\("(\d+)"', code)) == revisions
