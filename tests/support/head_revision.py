"""The newest Alembic revision, so that no test has to name it."""

from pathlib import Path

from alembic.script import ScriptDirectory


def read_head_revision() -> str:
    (head,) = ScriptDirectory(Path(__file__).parents[2] / "migrations").get_heads()
    return head
