"""Templates can read only template files inside the template folders."""

from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from outbox_mail.errors import ErrorClass, TemplateError
from outbox_mail.mail.templates import Templates

pytestmark = pytest.mark.bounds(cpu_seconds=1, memory_mb=50)

Write = Callable[[Mapping[str, str]], Templates]


def files(included: str) -> dict[str, str]:
    return {"T/subject.txt": "s", "T/body.txt": f"{{% include '{included}' %}}"}


@pytest.mark.parametrize("name", ["T/template.toml", "settings.env", "_keys/mail.pem", "_parts/a.yaml"])
def test_non_template_file_cannot_be_included(write: Write, folder: Path, name: str) -> None:
    templates = write(files(name) | {name: "sender = 'a@example.com'"})
    require_waiting(templates, "T", because=f"T/body.txt line 1: the file '{name}' is not a template file")
    # Sending the email without the included content would be wrong too.
    write({"T/body.txt": f"Hello {{% include '{name}' ignore missing %}}"})
    require_waiting(Templates([folder]), "T", because="is not a template file")


@pytest.mark.parametrize(
    "name", ["_parts/a.txt", "_parts/a.HTML", "_parts/a.css", "_parts/a.html.j2", "_parts/a", "a.json"]
)
def test_template_file_is_included(write: Write, name: str) -> None:
    assert write(files(name) | {name: "included"}).render("T", {}).text == "included"


def test_file_included_from_html_is_treated_as_html(write: Write) -> None:
    names = ["a", "a.txt", "a.md", "a.html.j2", "a.HTML", "a.css", "a.json"]
    included = "".join(f"{{% include '_parts/{name}' %}}" for name in names)
    parts = {f"_parts/{name}": "{{ x }}" for name in names}
    templates = write({"T/subject.txt": "s", "T/body.html": included, "T/body.txt": included} | parts)
    content = templates.render("T", {"x": "R&D"})
    assert content.html == "R&amp;D" * len(names)
    assert content.text == "R&D" * len(names)


def test_symlinks_are_followed_only_within_template_folders(write: Write, folder: Path, tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    (shared / "a.txt").write_text("shared")
    templates = write(files("_parts/in.txt") | {"_parts/a.txt": "inside", "OUT/subject.txt": "s"})
    (folder / "_parts/in.txt").symlink_to("a.txt")
    (folder / "OUT/body.txt").symlink_to(shared / "a.txt")

    assert templates.render("T", {}).text == "inside"
    require_waiting(templates, "OUT")
    assert Templates([folder, shared]).render("OUT", {}).text == "shared"


@pytest.mark.parametrize("name", ["logo.png", "template.toml"])
def test_images_and_manifests_cannot_symlink_outside(write: Write, folder: Path, tmp_path: Path, name: str) -> None:
    templates = write({"T/subject.txt": "s", "T/body.html": "<p>Hello</p><img src='logo.png'>"})
    (folder / "T/logo.png").write_bytes(b"a picture")
    (folder / "T" / name).unlink(missing_ok=True)
    (tmp_path / "secret").write_text("")
    (folder / "T" / name).symlink_to(tmp_path / "secret")
    require_waiting(templates, "T")


def require_waiting(templates: Templates, name: str, *, because: str = "OUTBOX_MAIL_TEMPLATES") -> None:
    """Assert that rendering raises an error that keeps the email waiting for an operator's fix."""
    with pytest.raises(TemplateError, match=because) as caught:
        templates.render(name, {})
    assert caught.value.code == "template_unreadable"
    assert caught.value.error_class == ErrorClass.UNAVAILABLE
