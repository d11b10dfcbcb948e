"""Files are read from Kubernetes ConfigMap and Secret volumes, even while the kubelet updates them."""

import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import pytest

from outbox_mail.config.files import read_toml
from outbox_mail.config.secret_files import read_secret
from outbox_mail.errors import AttachmentError, InvalidRequestError, UsageError
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.mail.message import AttachmentRef
from outbox_mail.mail.providers.url import Secret
from outbox_mail.mail.templates import Templates
from outbox_mail.manifests import Manifests
from outbox_mail.operations.templates.folder_reader import read_folder
from outbox_mail.testing.waiting import wait_until
from tests.support.template_reload import QUICK_RELOAD, render_outcome, replace_files

ROOTS = pytest.mark.parametrize("prefix", ["", "mail/"], ids=["mount point", "subfolder"])


def publish(volume: Path, files: Mapping[str, str]) -> None:
    """Update a volume as the kubelet does: write a hidden folder, swap ``..data``, and delete the previous folder."""
    previous = list(volume.glob("..2026_*"))
    current = Path(mkdtemp(prefix="..2026_", dir=volume))
    replace_files(current, dict(files))
    for name in files:
        os.utime(current / name, (1, 1))  # Updates must be detected even within one clock tick.
    (volume / "..data_tmp").symlink_to(current.name)
    (volume / "..data_tmp").replace(volume / "..data")
    for entry in current.iterdir():
        if not (volume / entry.name).is_symlink():
            (volume / entry.name).symlink_to(f"..data/{entry.name}")
    for folder in previous:
        shutil.rmtree(folder)


def publish_on_open(monkeypatch: pytest.MonkeyPatch, name: str, volume: Path, files: Mapping[str, str]) -> None:
    """Update the volume once, just before a file with the given name is opened."""

    def wrap(original: Any) -> Any:
        def open_file(path: Any, *arguments: Any, **options: Any) -> Any:
            if Path(path).name == name:
                monkeypatch.undo()
                publish(volume, files)
            return original(path, *arguments, **options)

        return open_file

    monkeypatch.setattr(os, "open", wrap(os.open))
    monkeypatch.setattr(Path, "open", wrap(Path.open))


def load_attachment(store: Path, name: str) -> bytes:
    reference = AttachmentRef("terms.txt", "text/plain", f"file://{store}/{name}")
    return AttachmentStores([f"file://{store}"]).load([reference])[0].data


def build_template(version: int, prefix: str = "") -> dict[str, str]:
    return {f"{prefix}T/subject.txt": f"s{version}", f"{prefix}T/body.txt": f"t{version}"}


@ROOTS
@pytest.mark.parametrize("name", ["terms.txt", "legal/terms.txt"])
def test_attachment_is_read_during_an_update(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, prefix: str, name: str
) -> None:
    publish(tmp_path, {prefix + name: "one"})
    assert load_attachment(tmp_path / prefix, name) == b"one"

    publish_on_open(monkeypatch, "terms.txt", tmp_path, {prefix + name: "two"})
    assert load_attachment(tmp_path / prefix, name) == b"two"

    publish(tmp_path, {f"{prefix}other.txt": "three"})
    with pytest.raises(AttachmentError) as caught:
        load_attachment(tmp_path / prefix, name)
    assert caught.value.code == "attachment_missing"


@ROOTS
@pytest.mark.parametrize("name", ["subject.txt", "body.txt"])
def test_push_reads_one_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, prefix: str, name: str) -> None:
    publish(tmp_path, build_template(1, prefix) | {f"{prefix}_parts/a.txt": "a"})
    assert read_folder(tmp_path / prefix) == {"T": {"subject.txt": b"s1", "body.txt": b"t1"}, "_parts": {"a.txt": b"a"}}

    publish_on_open(monkeypatch, name, tmp_path, build_template(2, prefix))
    assert read_folder(tmp_path / prefix) == {"T": {"subject.txt": b"s2", "body.txt": b"t2"}}


@ROOTS
@pytest.mark.parametrize("name", ["subject.txt", "body.txt"])
def test_template_loads_one_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, prefix: str, name: str) -> None:
    publish(tmp_path, build_template(1, prefix))
    publish_on_open(monkeypatch, name, tmp_path, build_template(2, prefix))
    templates = Templates([tmp_path / prefix], timing=QUICK_RELOAD)
    assert render_outcome(templates) == "s2|t2"

    publish(tmp_path, build_template(3, prefix))
    wait_until(lambda: render_outcome(templates) == "s3|t3")


def test_each_template_can_be_its_own_volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "T").mkdir()
    publish(tmp_path / "T", {"subject.txt": "s1", "body.txt": "t1"})
    assert render_outcome(Templates([tmp_path])) == "s1|t1"

    publish_on_open(monkeypatch, "subject.txt", tmp_path / "T", {"subject.txt": "s2", "body.txt": "t2"})
    assert read_folder(tmp_path) == {"T": {"subject.txt": b"s2", "body.txt": b"t2"}}


def test_data_link_cannot_leave_the_root(tmp_path: Path) -> None:
    replace_files(tmp_path / "volume-other", build_template(1))
    volume = tmp_path / "volume"
    volume.mkdir()
    (volume / "..data").symlink_to("../volume-other")
    (volume / "T").symlink_to("..data/T")

    for name in ("T/body.txt", "T/missing.txt"):
        with pytest.raises(AttachmentError) as caught:
            load_attachment(volume, name)
        assert caught.value.code == "attachment_forbidden"
    with pytest.raises(UsageError, match="symbolic link"):
        read_folder(volume)
    assert render_outcome(Templates([volume])) == "template_unreadable"


@pytest.mark.parametrize("target", ["../.env", ".", "..", "link.txt", "missing.txt"])
def test_push_rejects_hidden_circular_and_broken_links(tmp_path: Path, target: str) -> None:
    replace_files(tmp_path, build_template(1) | {".env": "PASSWORD=x"})
    (tmp_path / "T/link.txt").symlink_to(target)

    with pytest.raises(UsageError, match="symbolic link"):
        read_folder(tmp_path)


def test_push_limits_folders_that_links_multiply(tmp_path: Path) -> None:
    replace_files(tmp_path, build_template(1))
    for level in range(15):
        (tmp_path / f"T/{level}").mkdir()
        for name in "ab" if level else "":
            (tmp_path / f"T/{level}/{name}").symlink_to(f"../{level - 1}")

    with pytest.raises(UsageError, match="more than 2000"):
        read_folder(tmp_path)


def test_manifests_secrets_and_configuration_follow_updates(tmp_path: Path) -> None:
    manifests, secret = Manifests(tmp_path), Secret("password", path=tmp_path / "key")
    for version in (1, 2):
        toml = f"schema_version = {version}"
        publish(tmp_path, {"WELCOME/subject.txt": "s", "WELCOME/template.toml": toml, "a.toml": toml, "key": toml})

        assert manifests.get_manifest("WELCOME").schema_version == version
        assert read_toml(tmp_path / "a.toml", "a file") == {"schema_version": version}
        assert secret.read() == read_secret({"KEY_FILE": str(tmp_path / "key")}, "KEY") == toml
    with pytest.raises(InvalidRequestError, match="WELCOME"):
        manifests.get_manifest("WELCMOE")
