"""The template library, which renders templates and provides their delivery policies."""

from __future__ import annotations

import logging
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from jinja2 import Template

from outbox_mail.compat import keep_old_field_names
from outbox_mail.errors import ConfigurationError, TemplateError
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.compose.content import RenderedContent, TemplateSnapshot
from outbox_mail.mail.templates.analysis import TemplateAnalysis, analyze_template
from outbox_mail.mail.templates.catalogs import LocaleCatalogs, list_catalog_locales
from outbox_mail.mail.templates.conversion import prepare_parameters
from outbox_mail.mail.templates.file_cache import FileBackedCache, FileChangeTracker, ReloadIntervals
from outbox_mail.mail.templates.filters import install_resource_limited_filters
from outbox_mail.mail.templates.images import IMAGE_KEYWORDS, ImageEmbedder
from outbox_mail.mail.templates.inline_css import apply_style_sheets
from outbox_mail.mail.templates.layout import HTML, SUBJECT, TEXT
from outbox_mail.mail.templates.locale_environment import build_locale_environment
from outbox_mail.mail.templates.locale_filters import DEFAULT_LOCALE, is_known_locale
from outbox_mail.mail.templates.lookup import (
    CompiledTemplateCache,
    LocaleLoader,
    TemplateSearchPath,
    list_content_folders,
    list_locales,
)
from outbox_mail.mail.templates.manifest import FILE_NAME, RESERVED_MANIFESTS, Manifest, parse_manifest
from outbox_mail.mail.templates.names import PLAIN, build_locale_chain, is_html_filename, is_template_name
from outbox_mail.mail.templates.placeholders import build_placeholders
from outbox_mail.mail.templates.plain import build_plain_content
from outbox_mail.mail.templates.render_errors import convert_html_error, convert_render_error, suggest_fix
from outbox_mail.mail.templates.render_limits import RenderLimitError, RenderLimits
from outbox_mail.mail.templates.sandbox import ResourceLimitedEnvironment
from outbox_mail.mail.templates.sources import AnyPath, InMemoryPath, open_template_sources
from outbox_mail.mail.templates.text_from_html import extract_visible_content, is_blank, is_blank_html
from outbox_mail.mail.templates.version import build_snapshot
from outbox_mail.outbox.deliver.channel import DeliveryPolicy

logger = logging.getLogger(__name__)

K = TypeVar("K")
V = TypeVar("V")

_MAX_CACHED: Final = 1000
_MAX_SNAPSHOTS: Final = 100
"""The maximum number of snapshots per template and locale, until its files change."""
_NAMES_SECONDS: Final = 5.0
_LARGE_HTML_CHARS: Final = 10_000
# Spaces, control characters and Unicode line breaks. No-break spaces are preserved.
_ONE_LINE: Final = re.compile(r"[\x00-\x20\x7f-\x9f\u2028\u2029]+")


@keep_old_field_names(copies_matter="duplicates_matter")
@dataclass(frozen=True, slots=True)
class TemplatePolicy(DeliveryPolicy):
    """The delivery settings from a template's ``template.toml``, such as its attempt limit and expiry."""

    sensitive: frozenset[str] = frozenset()
    """The parameters that are masked when a message is viewed."""


@dataclass(slots=True, kw_only=True)
class _LoadedTemplate:
    name: str
    loader: LocaleLoader
    manifest: Manifest
    subject: Template
    text: Template | None
    html: Template | None
    image_folders: tuple[AnyPath, ...]
    """The folders searched for images, most specific first."""
    manifest_text: str
    catalogs: LocaleCatalogs
    versions: dict[object, TemplateSnapshot] = field(default_factory=dict)

    @property
    def html_file(self) -> str:
        """The path of the HTML body file relative to the root template folder, including any locale subfolder."""
        return str(self.html.filename) if self.html is not None else HTML

    @property
    def is_subject_only(self) -> bool:
        """Whether the template deliberately has no body, that is, an empty ``body.txt`` and no ``body.html``."""
        text = self.text
        return text is not None and self.html is None and is_blank(self.loader.sources[str(text.filename)])


class Templates:
    """A template library that reloads files as they change. One instance is shared by all threads of a process.

    A template is a folder with ``subject.txt``, one or both of ``body.html`` and ``body.txt``, and an optional
    ``template.toml``. Subfolders such as ``tr-TR/`` and ``tr/`` hold localized files. Lookup falls back from ``tr-TR``
    to ``tr`` to the default. Both bodies always come from the same locale, so that they never differ in language. Files
    can extend, include and import others by root-relative path (``{% extends "_layouts/base.html" %}``), and these are
    localized in the same way.

    Without ``body.txt``, the text body is generated from the HTML. CSS is inlined into ``style`` attributes unless the
    manifest sets ``inline_css = false``.

    Only HTML files are autoescaped. An undefined name is an error unless the template tests it or supplies a default.
    The ``schema_version`` variable lets a template support several parameter schemas.
    """

    def __init__(
        self,
        folders: Sequence[Path | str | InMemoryPath],
        *,
        limits: RenderLimits | None = None,
        timing: ReloadIntervals | None = None,
        default_locale: str = DEFAULT_LOCALE,
        hook: str | None = None,
    ) -> None:
        """Open the given template folders or Python packages, which are searched in order.

        ``default_locale`` applies to messages without a known locale. ``hook`` overrides ``OUTBOX_MAIL_TEMPLATE_HOOK``.
        Raises ``ConfigurationError`` if a source does not exist or the default locale is unknown.
        """
        if default_locale and not is_known_locale(default_locale):
            raise ConfigurationError(
                f"OUTBOX_MAIL_DEFAULT_LOCALE: {default_locale[:40]!r} is not a known language. Use a tag such as tr "
                "or tr-TR"
            )
        self._folders = TemplateSearchPath(open_template_sources(folders))
        self._limits = limits or RenderLimits()
        self._timing = timing or ReloadIntervals()
        self._default_locale = default_locale
        self._hook = hook
        self._code_cache = CompiledTemplateCache()
        self._images = ImageEmbedder(self._folders.require_inside_template_folders)
        self._environment = ResourceLimitedEnvironment(self._limits, autoescape=is_html_filename, auto_reload=False)
        install_resource_limited_filters(self._environment)
        self._loaded: dict[tuple[str, tuple[str, ...]], FileBackedCache[_LoadedTemplate]] = {}
        self._manifests: dict[str, FileBackedCache[Manifest]] = {}
        self._policies: dict[str, tuple[Manifest, TemplatePolicy]] = {}
        self._lock = threading.Lock()
        self._large_html_lock = threading.Lock()
        self._at_most_once: tuple[float, tuple[str, ...]] = (0.0, ())
        self._last_known: dict[str, bool] = {}

    def render(
        self,
        name: str,
        parameters: Mapping[str, Any],
        *,
        locale: str | None = None,
        schema_version: int = 1,
        is_urgent: bool = True,
    ) -> RenderedContent:
        """Render a template. The same files, parameters, locale and schema version always give the same output.

        Files are checked for changes at most once a second (see ``ReloadIntervals``), and ``RenderLimits`` bounds each
        render. Large HTML bodies that are not urgent are processed one at a time, because dozens of busy threads would
        leave an urgent email almost no share of the interpreter.

        Raises ``TemplateError``, naming the template, file, line and parameter but never a value. The permanent codes
        are ``template_not_found``, ``parameter_missing``, ``parameter_invalid`` (wrong type), ``template_error``
        (broken template or unsuitable value), ``template_forbidden`` (sandbox violation), ``template_limit`` (too much
        work or output) and ``schema_version_unknown`` (parameters newer than the template). The transient code is
        ``template_unreadable``.
        """
        if name == PLAIN:
            return build_plain_content(parameters)
        loaded, values = self._prepare_render(name, parameters, locale, schema_version)
        if loaded.manifest.at_most_once and not self._get_manifest(name).at_most_once:
            # The manifest is cached separately, and get_policy() must not lag behind the rendered version.
            self._manifests.pop(name, None)
        subject = self._render_subject(loaded, values)
        text = None if loaded.text is None else self._render_file(loaded, loaded.text, values)
        html = None if loaded.html is None else self._render_file(loaded, loaded.html, values)
        images: Mapping[str, LoadedAttachment] = {}
        if text is not None and is_blank(text) and not loaded.is_subject_only:
            text = None
        if html is not None:
            if is_urgent or len(html) < _LARGE_HTML_CHARS:
                text, html, images = self._postprocess_html(loaded, text, html)
            else:
                with self._large_html_lock:
                    text, html, images = self._postprocess_html(loaded, text, html)
        unique_images: Sequence[LoadedAttachment] = ()
        if images:
            # Several paths may refer to the same image.
            unique_images = list({image.content_id: image for image in images.values()}.values())
        snapshot = self._get_snapshot(loaded, images)
        placeholders = {}
        if loaded.manifest.sensitive:
            placeholders = build_placeholders(loaded.manifest, schema_version, parameters)
        return RenderedContent(
            subject=subject,
            text=text,
            html=html,
            sender=loaded.manifest.sender,
            reply_to=loaded.manifest.reply_to,
            images=unique_images,
            template_snapshot=snapshot,
            placeholders=placeholders,
        )

    def render_subject(
        self, name: str, parameters: Mapping[str, Any], *, locale: str | None = None, schema_version: int = 1
    ) -> str:
        """Render only the subject of a template. Raises ``TemplateError`` as ``render`` does."""
        if name == PLAIN:
            return build_plain_content(parameters).subject
        loaded, values = self._prepare_render(name, parameters, locale, schema_version)
        return self._render_subject(loaded, values)

    def _prepare_render(
        self, name: str, parameters: Mapping[str, Any], locale: str | None, schema_version: int
    ) -> tuple[_LoadedTemplate, dict[str, Any]]:
        """Load a template and validate its parameters. Return the template and its rendering context."""
        chain = build_locale_chain(locale)
        reloading = self._loaded.get((name, chain))
        if reloading is None:
            self._validate_template_name(name)
            reloading = self._get_or_load(
                self._loaded, (name, chain), lambda watch: self._load_template(name, chain, watch)
            )
        loaded = reloading.get()
        newest = loaded.manifest.schema_version
        if newest is not None and schema_version > newest:
            raise TemplateError(
                "schema_version_unknown",
                f"template {name!r}: the parameters have version {schema_version}, but the template supports up to "
                f"{newest}. Deploy the newer template and requeue the message",
            )
        if not isinstance(parameters, Mapping):
            raise TemplateError(
                "template_error",
                f"template {name!r}: the parameters must be a JSON object. "
                "Correct the parameters column in email_messages and requeue the message",
            )
        values, problem = prepare_parameters(loaded.manifest, parameters, schema_version)
        if problem is not None:
            raise TemplateError(
                "parameter_missing" if problem.missing else "parameter_invalid",
                f"template {name!r}: {problem.path} {problem.problem}. Fix the parameter or its declaration in "
                f"{FILE_NAME}, and requeue the message",
            )
        return loaded, {"schema_version": schema_version, **values}

    def _render_subject(self, loaded: _LoadedTemplate, values: dict[str, Any]) -> str:
        self._environment.meter.reset_budget()
        subject = _ONE_LINE.sub(" ", self._render_file(loaded, loaded.subject, values)).strip()
        if not subject:
            raise TemplateError(
                "template_error", f"template {loaded.name!r}: the subject is empty. Write a subject line in {SUBJECT}"
            )
        return subject

    def get_policy(self, name: str) -> TemplatePolicy:
        """Return the template's delivery policy. Raise ``TemplateError`` if the template is missing or invalid."""
        manifest = self._get_manifest(name)
        if name in self._policies:
            cached_manifest, cached_policy = self._policies[name]
            if cached_manifest is manifest:
                return cached_policy
        policy = TemplatePolicy(
            at_most_once=manifest.at_most_once,
            max_attempts=manifest.max_attempts,
            expires_after_seconds=manifest.expires_after_seconds,
            duplicate_rather_than_late=manifest.duplicate_rather_than_late,
            sensitive=manifest.sensitive,
        )
        self._policies[name] = manifest, policy
        return policy

    policy = get_policy  # Alias for compatibility with 0.2.

    def get_manifest(self, name: str) -> Manifest:
        """Return the parsed ``template.toml``. Raise ``TemplateError`` if the template is missing or invalid."""
        return self._get_manifest(name)

    manifest = get_manifest  # Alias for compatibility with 0.2.

    def list_at_most_once_names(self) -> tuple[str, ...]:
        """Return the sorted names of the at-most-once templates. The result is cached for 5 seconds.

        If a ``template.toml`` is invalid, its last known setting is used, or at-most-once if none is known. Raises
        ``TemplateError`` if the templates cannot be read and no result is cached.
        """
        checked_at, names = self._at_most_once
        if checked_at and time.monotonic() - checked_at < _NAMES_SECONDS:
            return names
        found = []
        for name in self._folders.list_names():
            try:
                self._last_known[name] = self._get_manifest(name).at_most_once
            except TemplateError as error:
                logger.warning("template_manifest_broken", extra={"template": name, "code": error.code})
            if self._last_known.get(name, True):
                found.append(name)
        names = tuple(sorted(found))
        self._at_most_once = (time.monotonic(), names)
        return names

    at_most_once_names = list_at_most_once_names  # Alias for compatibility with 0.2.

    def list_names(self) -> tuple[str, ...]:
        """Return all template names, sorted. Each call scans the folders."""
        return tuple(sorted(self._folders.list_names()))

    names = list_names  # Alias for compatibility with 0.2.

    def list_locales(self, name: str) -> tuple[str, ...]:
        """Return the sorted locales that the template is translated into.

        Raises ``TemplateError`` if the template does not exist.
        """
        self._validate_template_name(name)
        locales = set(list_locales(self._folders.find_template_folder(name, FileChangeTracker())))
        with suppress(TemplateError):  # A broken template is reported when it is analyzed or rendered.
            catalog_locales = list_catalog_locales(self._folders.roots)
            if catalog_locales and self.analyze(name).translated_files:
                locales |= catalog_locales
        return tuple(sorted(locales))

    locales = list_locales  # Alias for compatibility with 0.2.

    def find_misnamed_locale_folders(self, name: str) -> dict[str, str]:
        """Return a dict that maps each misnamed locale folder of the template to the name that it should have.

        Misnamed folders are ignored during rendering. The suggested name is empty if the folder is not named after a
        known language. Raises ``TemplateError`` if the template does not exist.
        """
        self._validate_template_name(name)
        found = list_content_folders(self._folders.find_template_folder(name, FileChangeTracker()))
        misnamed = {}
        for folder in found:
            if folder.startswith("_"):
                continue
            expected = build_locale_chain(folder)[0] if is_known_locale(folder) else ""
            if folder != expected:
                misnamed[folder] = expected
        return misnamed

    unread_languages = find_misnamed_locale_folders  # Alias for compatibility with 0.2.

    def analyze(self, name: str, locale: str | None = None) -> TemplateAnalysis:
        """Return the parameters and files that the template uses and any unsafe HTML, without rendering it.

        Raises ``TemplateError`` as ``render`` does.
        """
        self._validate_template_name(name)
        loaded = self._load_template(name, build_locale_chain(locale), FileChangeTracker())
        try:
            analysis = analyze_template(loaded.subject.environment, loaded.loader)
            if analysis.translated_files:
                loaded.catalogs.load()
        except TemplateError:
            raise
        except Exception as error:  # noqa: BLE001 - compilation can raise any Python error
            raise convert_render_error(error, name, loaded.loader.sources) from None
        return analysis

    examine = analyze  # Alias for compatibility with 0.2.

    @staticmethod
    def _validate_template_name(name: object) -> None:
        if not isinstance(name, str) or not is_template_name(name):
            raise TemplateError(
                "template_not_found",
                f"{str(name)[:80]!r} is not a valid template name. Use letters, digits, '_', '-' and '.', "
                "with '/' between folders",
            )

    def _get_or_load(
        self, cache: dict[K, FileBackedCache[V]], key: K, make: Callable[[FileChangeTracker], V]
    ) -> FileBackedCache[V]:
        found = cache.get(key)
        if found is not None:
            return found
        reloading = FileBackedCache(make, self._timing)
        # Cache only after a successful load, because rows can name any number of nonexistent templates.
        reloading.get()
        with self._lock:
            while len(cache) >= _MAX_CACHED:
                del cache[next(iter(cache))]
            return cache.setdefault(key, reloading)

    def _get_manifest(self, name: str) -> Manifest:
        reloading = self._manifests.get(name)
        if reloading is not None:
            return reloading.get()
        if name in RESERVED_MANIFESTS:
            return RESERVED_MANIFESTS[name]
        self._validate_template_name(name)
        return self._get_or_load(self._manifests, name, partial(self._load_manifest, name)).get()

    def _load_manifest(self, name: str, watch: FileChangeTracker) -> Manifest:
        manifest, _text = self._read_manifest(name, watch, self._folders.pin(watch))
        return manifest

    def _read_manifest(self, name: str, watch: FileChangeTracker, folders: TemplateSearchPath) -> tuple[Manifest, str]:
        path = folders.find_template_folder(name, watch) / FILE_NAME
        folders.require_inside_template_folders(path)
        try:
            text = watch.read(path, self._limits.source_bytes) or ""
            return parse_manifest(text), text
        except ValueError as problem:
            raise TemplateError(
                "template_error", f"template {name!r}, {path}: {problem}. {suggest_fix(str(problem))}"
            ) from None

    def _load_template(self, name: str, chain: tuple[str, ...], watch: FileChangeTracker) -> _LoadedTemplate:
        folders = self._folders.pin(watch)
        manifest, manifest_text = self._read_manifest(name, watch, folders)
        root = folders.find_template_folder(name, watch)
        for _ in name.split("/"):
            root = root.parent
        loader = LocaleLoader(folders, chain, self._code_cache, self._limits.source_bytes)
        # Also watch the files that are included lazily during rendering.
        loader.watch = watch
        loader.own = root
        catalogs = LocaleCatalogs(folders, self._choose_locale(name, chain), watch, self._environment.meter)
        environment = build_locale_environment(self._environment, loader, catalogs, self._hook)
        subject = text = html = None
        try:
            for locale in (*chain, ""):
                if subject is None:
                    subject = loader.load_from_root(environment, root, f"{name}/{SUBJECT}", locale, watch)
                if text is None and html is None:
                    text = loader.load_from_root(environment, root, f"{name}/{TEXT}", locale, watch)
                    html = loader.load_from_root(environment, root, f"{name}/{HTML}", locale, watch)
        except TemplateError:
            raise
        except Exception as error:  # noqa: BLE001 - compilation can raise any Python error
            raise convert_render_error(error, name, loader.sources) from None
        if subject is None:
            raise TemplateError(
                "template_error", f"template {name!r}: there is no {SUBJECT}. Add one to the template's folder"
            )
        if text is None and html is None:
            raise TemplateError(
                "template_error", f"template {name!r}: there is no {HTML} and no {TEXT}. Add one of these files"
            )
        image_folders = (*(root / f"{name}/{locale}" for locale in chain), root / name, root)
        return _LoadedTemplate(
            name=name,
            loader=loader,
            manifest=manifest,
            subject=subject,
            text=text,
            html=html,
            image_folders=image_folders,
            manifest_text=manifest_text,
            catalogs=catalogs,
        )

    def _choose_locale(self, name: str, chain: tuple[str, ...]) -> str:
        """Return the locale for translations and formatting: the message's if it is known, or else the default."""
        if chain:
            if is_known_locale(chain[0]):
                return chain[0]
            # For example "Turkish". Sending in the default language is better than failing, but deserves a warning.
            logger.warning("template_locale_unknown", extra={"template": name, "locale": chain[0]})
        return build_locale_chain(self._default_locale or DEFAULT_LOCALE)[0]

    def _render_file(self, loaded: _LoadedTemplate, template: Template, values: dict[str, Any]) -> str:
        try:
            return self._environment.meter.join_output(list(template.root_render_func(template.new_context(values))))
        except (TemplateError, MemoryError):
            raise
        except Exception as error:  # noqa: BLE001 - a template may raise anything
            raise convert_render_error(error, loaded.name, loaded.loader.sources) from None

    def _postprocess_html(
        self, loaded: _LoadedTemplate, text: str | None, html: str
    ) -> tuple[str | None, str | None, Mapping[str, LoadedAttachment]]:
        """Inline the CSS, embed the images and generate a text body if there is none.

        Returns ``(text, html, images)``. A body that has no visible content is returned as None.
        """
        inlines = loaded.manifest.inline_css and loaded.loader.may_contain("<style")
        # Hidden elements can be detected only after their styles are inlined.
        inlined = styled = html
        if inlines or text is None:
            inlined, styled = apply_style_sheets(html, max_chars=self._limits.output_chars)
        try:
            if text is None:
                generated, is_empty = extract_visible_content(styled)
                if not is_empty and not is_blank(generated):
                    text = generated
            else:
                is_empty = is_blank_html(styled)
            if is_empty:
                return text, None, {}
            if inlines:
                html = inlined
            images: Mapping[str, LoadedAttachment] = {}
            if loaded.loader.may_contain(*IMAGE_KEYWORDS):
                html, images = self._images.embed(html, loaded.image_folders)
        except RenderLimitError as error:
            raise convert_html_error(error, loaded.name, loaded.html_file, loaded.loader.sources) from None
        return text, html, images

    def _get_snapshot(self, loaded: _LoadedTemplate, images: Mapping[str, LoadedAttachment]) -> TemplateSnapshot | None:
        """Return a cached snapshot of the template files and images that were used for rendering.

        Returns None if a new snapshot is needed but the template has reached its limit of snapshots.
        """
        # Included files are loaded lazily and never dropped, so their count identifies the set.
        sources = loaded.loader.sources
        key: object = len(sources) + len(loaded.catalogs.files)
        if images:
            key = (key, *((path, image.content_id) for path, image in images.items()))
        known = loaded.versions.get(key)
        if known is not None:
            return known
        if len(loaded.versions) >= _MAX_SNAPSHOTS:
            return None
        files = {path: source.encode() for path, source in dict(sources).items()} | loaded.catalogs.files
        files[f"{loaded.name}/{FILE_NAME}"] = loaded.manifest_text.encode()
        files |= {f"{loaded.name}/{path}": image.data for path, image in images.items()}
        return loaded.versions.setdefault(key, build_snapshot(loaded.name, self._default_locale, files))
