"""The templates of a service: rendering, and what each says about its delivery."""

from __future__ import annotations

import logging
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, TypeVar

from jinja2 import Template

from outbox_mail.errors import ConfigurationError, TemplateError
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.compose.content import RenderedContent, Version
from outbox_mail.mail.templates.analysis import Examined, examine
from outbox_mail.mail.templates.file_cache import Following, Timing, Watch
from outbox_mail.mail.templates.filters import add_filters, install
from outbox_mail.mail.templates.images import SHOWING, ImageError, Images
from outbox_mail.mail.templates.inline_css import inline_css
from outbox_mail.mail.templates.locale_filters import DEFAULT_LOCALE, LocaleFilters, is_known, known_locale
from outbox_mail.mail.templates.lookup import (
    HTML,
    SUBJECT,
    TEXT,
    CodeCache,
    Folders,
    LocaleLoader,
    locales_below,
    mails_below,
)
from outbox_mail.mail.templates.manifest import FILE_NAME, OF_READY_MADE, Manifest, parse_manifest
from outbox_mail.mail.templates.names import READY_MADE, is_html, is_template_name, locale_chain
from outbox_mail.mail.templates.parameters import read_parameters
from outbox_mail.mail.templates.placeholders import stand_ins
from outbox_mail.mail.templates.render_errors import explain, mend
from outbox_mail.mail.templates.render_limits import LimitError, Limits
from outbox_mail.mail.templates.sandbox import BoundedEnvironment
from outbox_mail.mail.templates.sources import AnyPath, TreePath, open_places
from outbox_mail.mail.templates.text_from_html import is_blank, read_html, shows_nothing
from outbox_mail.mail.templates.version import version_of
from outbox_mail.outbox.deliver.channel import Policy

logger = logging.getLogger(__name__)

K = TypeVar("K")
V = TypeVar("V")

_MOST_KEPT: Final = 1000
_MOST_VERSIONS: Final = 100
"""Of one template and locale, while its files stay as they are."""
_NAMES_SECONDS: Final = 5.0
# Every control character, and what Unicode takes for a line break; a no-break space stays.
_ONE_LINE: Final = re.compile(r"[\x00-\x20\x7f-\x9f\u2028\u2029]+")


@dataclass(frozen=True, slots=True)
class TemplatePolicy(Policy):
    """What a template's manifest says about its delivery."""

    at_most_once: bool = False
    """An unknown outcome ends FAILED for a person to judge, instead of being tried again."""
    sensitive: frozenset[str] = frozenset()
    """Parameters that nobody is shown who only looks."""


@dataclass(slots=True)
class _Loaded:
    name: str
    loader: LocaleLoader
    manifest: Manifest
    subject: Template
    text: Template | None
    html: Template | None
    picture_folders: tuple[AnyPath, ...]
    """Where a picture's path may lead, the most special first."""
    manifest_text: str
    versions: dict[object, Version] = field(default_factory=dict)

    @property
    def html_file(self) -> str:
        """The HTML's name below the place, its locale included."""
        return str(self.html.filename) if self.html is not None else HTML

    @property
    def is_subject_alone(self) -> bool:
        """Whether somebody made an empty file the only body: for mail of which the subject or the files are all."""
        text = self.text
        return text is not None and self.html is None and is_blank(self.loader.sources[str(text.filename)])


class Templates:
    """Templates in folders, followed as their files change. One instance serves all threads of a process.

    A template is a folder with ``subject.txt``, and ``body.html`` or ``body.txt`` or both; ``template.toml`` beside
    them is optional. ``tr-TR/`` and ``tr/`` in it hold the same files for a locale. The subject is the first that the
    chain ``tr-TR``, ``tr``, default has; so are the bodies, both from one locale, so that a mail never speaks two
    languages. Files may extend, include and import others by their path below the folders
    (``{% extends "_layouts/base.html" %}``), which have locales in the same way.

    Without ``body.txt`` the text is made of the HTML. Styles of the HTML go into ``style`` attributes, unless the
    manifest says ``inline_css = false``.

    HTML files are autoescaped, others are not. A name that is missing is an error unless the template tests it or
    gives it a default. ``schema_version`` is there for templates that read parameters of several shapes.
    """

    def __init__(
        self,
        folders: Sequence[Path | str | TreePath],
        *,
        limits: Limits | None = None,
        timing: Timing | None = None,
        default_locale: str = DEFAULT_LOCALE,
    ) -> None:
        """``folders``, or ``package:`` places, in their order: the first that has a template wins. ``default_locale``
        decides how numbers and dates are written for messages that name no locale, or none that is known.

        Raises ``ConfigurationError`` when one is not there, or the default is no language.
        """
        if default_locale and not is_known(default_locale):
            raise ConfigurationError(
                f"OUTBOX_MAIL_DEFAULT_LOCALE: {default_locale[:40]!r} names no language that is known. Write it as tr "
                "or tr-TR"
            )
        self._folders = Folders(open_places(folders))
        self._limits = limits or Limits()
        self._timing = timing or Timing()
        self._default_locale = default_locale
        self._codes = CodeCache()
        self._images = Images(self._folders.require_inside)
        self._environment = BoundedEnvironment(self._limits, autoescape=is_html, auto_reload=False)
        install(self._environment)
        self._loaded: dict[tuple[str, tuple[str, ...]], Following[_Loaded]] = {}
        self._manifests: dict[str, Following[Manifest]] = {}
        self._policies: dict[str, tuple[Manifest, TemplatePolicy]] = {}
        self._lock = threading.Lock()
        self._at_most_once: tuple[float, tuple[str, ...]] = (0.0, ())
        self._last_known: dict[str, bool] = {}

    def render(
        self,
        name: str,
        parameters: Mapping[str, Any],
        *,
        locale: str | None = None,
        schema_version: int = 1,
    ) -> RenderedContent:
        """One row's content. The same files, parameters, locale and version always give the same.

        Files are looked at once a second at most; see ``Timing``. A render takes no more than ``Limits`` allow.

        Raises ``TemplateError``, whose text names template, file, line and parameter, and never a value. Permanent:
        ``template_not_found``, ``parameter_missing``, ``parameter_invalid`` (not of its declared type),
        ``template_error`` (broken, or a value does not fit),
        ``template_forbidden`` (beyond the sandbox), ``template_limit`` (too much work or output),
        ``schema_version_unknown`` (the parameters are newer than the template). Transient: ``template_unreadable``.
        """
        chain = locale_chain(locale)
        following = self._loaded.get((name, chain))
        if following is None:
            self._require_name(name)
            following = self._follow(self._loaded, (name, chain), lambda watch: self._load(name, chain, watch))
        loaded = following.get()
        newest = loaded.manifest.schema_version
        if newest is not None and schema_version > newest:
            raise TemplateError(
                "schema_version_unknown",
                f"template {name!r}: the parameters have version {schema_version}, the template reads up to {newest}. "
                "Bring the newer template here and requeue the message",
            )
        if not isinstance(parameters, Mapping):
            raise TemplateError("template_error", f"template {name!r}: the parameters are no object. Mend the row")
        manifest = loaded.manifest
        read, problem = read_parameters(
            manifest.parameters, manifest.upgrades, parameters, version=schema_version, newest=newest
        )
        if problem is not None:
            raise TemplateError(
                "parameter_missing" if problem.missing else "parameter_invalid",
                f"template {name!r}: {problem.path} {problem.problem}. Mend it, or what {FILE_NAME} says of it, "
                "and requeue the message",
            )
        values = {"schema_version": schema_version, **read}
        self._environment.meter.start()
        subject = _ONE_LINE.sub(" ", self._written(loaded, loaded.subject, values)).strip()
        if not subject:
            raise TemplateError("template_error", f"template {name!r}: its subject is empty. Write one in {SUBJECT}")
        text = None if loaded.text is None else self._written(loaded, loaded.text, values)
        html = None if loaded.html is None else self._written(loaded, loaded.html, values)
        images: Mapping[str, LoadedAttachment] = {}
        if text is not None and is_blank(text) and not loaded.is_subject_alone:
            text = None
        if html is not None:
            text, html, images = self._finished(loaded, text, html)
        return RenderedContent(
            subject=subject,
            text=text,
            html=html,
            sender=loaded.manifest.sender,
            reply_to=loaded.manifest.reply_to,
            # One file may be shown by several names.
            images=list({image.content_id: image for image in images.values()}.values()) if images else (),
            made_of=self._made_of(loaded, images),
            stand_ins=stand_ins(manifest, schema_version, parameters) if manifest.sensitive else {},
        )

    def policy(self, name: str) -> TemplatePolicy:
        """What the template's manifest says; raises ``TemplateError`` when there is none, or it is broken."""
        manifest = self._manifest(name)
        known = self._policies.get(name)
        if known is not None and known[0] is manifest:
            return known[1]
        policy = TemplatePolicy(
            at_most_once=manifest.at_most_once,
            max_attempts=manifest.max_attempts,
            expires_after_seconds=manifest.expires_after_seconds,
            duplicate_rather_than_late=manifest.duplicate_rather_than_late,
            sensitive=manifest.sensitive,
        )
        self._policies[name] = manifest, policy
        return policy

    def manifest(self, name: str) -> Manifest:
        """All that the template says about itself; raises as ``policy``."""
        return self._manifest(name)

    def at_most_once_names(self) -> tuple[str, ...]:
        """The templates whose unknown outcomes must not be tried again, sorted; looked for every five seconds.

        A template whose manifest is broken keeps what it said last. If this process has never read it whole it counts
        as one: a person can send a mail again, nobody can take a second one back. Raises ``TemplateError`` when a place
        was never read and can't be.
        """
        looked_at, names = self._at_most_once
        if looked_at and time.monotonic() - looked_at < _NAMES_SECONDS:
            return names
        found = []
        for name in self._folders.names():
            try:
                self._last_known[name] = self._manifest(name).at_most_once
            except TemplateError as error:
                logger.warning("template_manifest_broken", extra={"template": name, "code": error.code})
            if self._last_known.get(name, True):
                found.append(name)
        names = tuple(sorted(found))
        self._at_most_once = (time.monotonic(), names)
        return names

    def names(self) -> tuple[str, ...]:
        """Every template's name, sorted. Walks the folders at each call."""
        return tuple(sorted(self._folders.names()))

    def locales(self, name: str) -> tuple[str, ...]:
        """The locales that the template has files of its own for, sorted; raises ``TemplateError`` as ``policy``."""
        self._require_name(name)
        return locales_below(self._folders.of_template(name, Watch()))

    def unread_languages(self, name: str) -> dict[str, str]:
        """The template's folders with a mail in them that no message gets, and the locale that each should be called.

        Empty where the folder names no language. Raises as ``locales``.
        """
        self._require_name(name)
        found = mails_below(self._folders.of_template(name, Watch()))
        meant = {folder: locale_chain(folder)[0] if is_known(folder) else "" for folder in found if folder[0] != "_"}
        return {folder: locale for folder, locale in meant.items() if folder != locale}

    def examine(self, name: str, locale: str | None = None) -> Examined:
        """What the template's files say without being rendered, as they are now.

        Raises ``TemplateError`` as ``render``.
        """
        self._require_name(name)
        loaded = self._load(name, locale_chain(locale), Watch())
        try:
            return examine(loaded.subject.environment, loaded.loader)
        except TemplateError:
            raise
        except Exception as error:  # noqa: BLE001 - the compiler raises whatever Python's does
            raise explain(error, name, loaded.loader.sources) from None

    @staticmethod
    def _require_name(name: object) -> None:
        if not isinstance(name, str) or not is_template_name(name):
            raise TemplateError(
                "template_not_found",
                f"{str(name)[:80]!r} is not a template's name. Use letters, digits, '_', '-' and '.', "
                "with '/' between folders",
            )

    def _follow(self, kept: dict[K, Following[V]], key: K, make: Callable[[Watch], V]) -> Following[V]:
        if (found := kept.get(key)) is not None:
            return found
        following = Following(make, self._timing)
        # Kept only once it was made: rows may ask for any number of names that are not there.
        following.get()
        with self._lock:
            while len(kept) >= _MOST_KEPT:
                del kept[next(iter(kept))]
            return kept.setdefault(key, following)

    def _manifest(self, name: str) -> Manifest:
        if (following := self._manifests.get(name)) is not None:
            return following.get()
        if name == READY_MADE:
            return OF_READY_MADE
        self._require_name(name)
        return self._follow(
            self._manifests, name, lambda watch: self._read_manifest(name, watch, self._folders.pinned(watch))[0]
        ).get()

    def _read_manifest(self, name: str, watch: Watch, folders: Folders) -> tuple[Manifest, str]:
        path = folders.of_template(name, watch) / FILE_NAME
        folders.require_inside(path)
        try:
            text = watch.read(path, self._limits.source_bytes) or ""
            return parse_manifest(text), text
        except ValueError as problem:
            raise TemplateError(
                "template_error", f"template {name!r}, {path}: {problem}. {mend(str(problem))}"
            ) from None

    def _load(self, name: str, chain: tuple[str, ...], watch: Watch) -> _Loaded:
        folders = self._folders.pinned(watch)
        manifest, manifest_text = self._read_manifest(name, watch, folders)
        root = folders.of_template(name, watch)
        for _ in name.split("/"):
            root = root.parent
        loader = LocaleLoader(folders, chain, self._codes, self._limits.source_bytes)
        # What is included later, at the first render, is watched too.
        loader.watch = watch
        loader.own = root
        environment = self._environment.overlay(loader=loader)
        if chain and not is_known(chain[0]):
            # "Turkish", for one. A mail in the default language is better than none, but somebody should know.
            logger.warning("template_locale_unknown", extra={"template": name, "locale": chain[0]})
        own = known_locale(chain[0] if chain else None, self._default_locale)
        add_filters(environment, LocaleFilters(own).by_name())
        environment.meter.start()
        subject = text = html = None
        try:
            for locale in (*chain, ""):
                if subject is None:
                    subject = loader.load_from(environment, root, f"{name}/{SUBJECT}", locale, watch)
                if text is None and html is None:
                    text = loader.load_from(environment, root, f"{name}/{TEXT}", locale, watch)
                    html = loader.load_from(environment, root, f"{name}/{HTML}", locale, watch)
        except TemplateError:
            raise
        except Exception as error:  # noqa: BLE001 - the compiler raises whatever Python's does
            raise explain(error, name, loader.sources) from None
        if subject is None:
            raise TemplateError("template_error", f"template {name!r}: it has no {SUBJECT}. Write one")
        if text is None and html is None:
            raise TemplateError("template_error", f"template {name!r}: it has no {HTML} and no {TEXT}. Write one")
        pictures = (*(root / f"{name}/{locale}" for locale in chain), root / name, root)
        return _Loaded(name, loader, manifest, subject, text, html, pictures, manifest_text)

    def _written(self, loaded: _Loaded, template: Template, values: dict[str, Any]) -> str:
        try:
            return self._environment.meter.joined(list(template.root_render_func(template.new_context(values))))
        except (TemplateError, MemoryError):
            raise
        except Exception as error:  # noqa: BLE001 - a template may raise anything
            raise explain(error, loaded.name, loaded.loader.sources) from None

    def _finished(
        self, loaded: _Loaded, text: str | None, html: str
    ) -> tuple[str | None, str | None, Mapping[str, LoadedAttachment]]:
        """Text, HTML and its pictures as they go out. What a reader would see nothing of is left out."""
        inlines = loaded.manifest.inline_css and loaded.loader.may_write("<style")
        # What is hidden is known by its styles.
        styled = inline_css(html, most_chars=self._limits.output_chars) if inlines or text is None else html
        try:
            if text is None:
                made, is_nothing = read_html(styled)
                text = None if is_nothing or is_blank(made) else made
            else:
                is_nothing = shows_nothing(styled)
            if is_nothing:
                return text, None, {}
            if inlines:
                html = styled
            images: Mapping[str, LoadedAttachment] = {}
            if loaded.loader.may_write(*SHOWING):
                html, images = self._images.embed(html, loaded.picture_folders)
        except LimitError as error:
            code = "template_error" if isinstance(error, ImageError) else "template_limit"
            raise TemplateError(
                code,
                f"template {loaded.name!r}, {loaded.html_file}: {error}. Mend the template and requeue the message",
            ) from None
        return text, html, images

    def _made_of(self, loaded: _Loaded, images: Mapping[str, LoadedAttachment]) -> Version | None:
        """What was just rendered, hashed once for each set of files."""
        # What is included is loaded when it is first needed, and stays: their number tells which there are.
        sources = loaded.loader.sources
        key: object = len(sources)
        if images:
            key = (key, *((path, image.content_id) for path, image in images.items()))
        if (known := loaded.versions.get(key)) is not None:
            return known
        if len(loaded.versions) >= _MOST_VERSIONS:
            return None
        files = {path: source.encode() for path, source in dict(sources).items()}
        files[f"{loaded.name}/{FILE_NAME}"] = loaded.manifest_text.encode()
        files |= {f"{loaded.name}/{path}": image.data for path, image in images.items()}
        return loaded.versions.setdefault(key, version_of(loaded.name, self._default_locale, files))
