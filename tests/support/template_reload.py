"""Changes template files and observes what is rendered from them."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from outbox_mail.errors import TemplateError
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.storage.file_cache import ReloadIntervals

QUICK_RELOAD = ReloadIntervals(check_seconds=0.02, settle_seconds=0, grace_seconds=0.3)


def replace_files(folder: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        draft = path.with_name(f".{path.name}.new")
        draft.write_text(text, encoding="utf-8")
        draft.replace(path)


def render_outcome(templates: Templates, name: str = "T", **options: Any) -> str:
    try:
        content = templates.render(name, {}, **options)
    except TemplateError as error:
        return error.code
    return f"{content.subject}|{content.html or content.text}"
