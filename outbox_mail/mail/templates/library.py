"""The template library, which renders templates and provides their delivery policies."""

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from jinja2 import Template

from outbox_mail.constants import SAMPLE_UNSUBSCRIBE_URL
from outbox_mail.errors import ConfigurationError, TemplateError
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.templates.conversion import prepare_parameters
from outbox_mail.mail.templates.html.images import IMAGE_KEYWORDS, ImageEmbedder, ImageEmbeddingError
from outbox_mail.mail.templates.html.inline_css import apply_style_sheets
from outbox_mail.mail.templates.html.text_from_html import extract_visible_content, is_blank, is_blank_html
from outbox_mail.mail.templates.inspection.analysis import TemplateAnalysis, analyze_template
from outbox_mail.mail.templates.jinja.filters import install_resource_limited_filters
from outbox_mail.mail.templates.jinja.sandbox import ResourceLimitedEnvironment
from outbox_mail.mail.templates.known_locales import is_known_locale
from outbox_mail.mail.templates.loading import LoadedTemplate, TemplateLoader
from outbox_mail.mail.templates.manifest import FILE_NAME, RESERVED_MANIFESTS, Manifest
from outbox_mail.mail.templates.names import PLAIN, build_locale_chain, is_html_filename, is_template_name
from outbox_mail.mail.templates.placeholders import build_placeholders
from outbox_mail.mail.templates.plain import build_plain_content
from outbox_mail.mail.templates.render_errors import convert_image_error, convert_render_error
from outbox_mail.mail.templates.render_limits import RenderLimitError, RenderLimits
from outbox_mail.mail.templates.storage.file_cache import FileBackedCache, FileChangeTracker, ReloadIntervals
from outbox_mail.mail.templates.storage.layout import SUBJECT
from outbox_mail.mail.templates.storage.locale_folders import find_locale_folder, parse_folder_locale
from outbox_mail.mail.templates.storage.lookup import TemplateSearchPath, list_content_folders, list_locales
from outbox_mail.mail.templates.storage.sources import InMemoryPath, open_template_sources
from outbox_mail.mail.templates.subjects import NO_SUBJECT, clean_subject, reads_variables
from outbox_mail.mail.templates.translation.catalogs import list_catalog_locales
from outbox_mail.outbox.deliver.channel import DeliveryPolicy

logger = logging.getLogger(__name__)


_MAX_CACHED: Final = 1000
_NAMES_SECONDS: Final = 5.0
_LARGE_HTML_CHARS: Final = 10_000


@dataclass(frozen=True, slots=True)
class TemplatePolicy(DeliveryPolicy):
    """The delivery settings from a template's ``template.toml``, such as its attempt limit and expiry."""

    sensitive: frozenset[str] = frozenset()
    """The parameters that are masked when a message is viewed."""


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
        default_locale: str = "",
        hook: str | None = None,
    ) -> None:
        """Open the given template folders or Python packages, which are searched in order.

        ``default_locale`` applies to messages without a known locale. If it is empty, each template's ``language``
        applies. ``hook`` overrides ``OUTBOX_MAIL_TEMPLATE_HOOK``.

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
        self._images = ImageEmbedder(self._folders.require_inside_template_folders)
        self._environment = ResourceLimitedEnvironment(self._limits, autoescape=is_html_filename, auto_reload=False)
        install_resource_limited_filters(self._environment)
        self._loader = TemplateLoader(self._folders, self._environment, self._limits, default_locale, hook)
        self._loaded: dict[tuple[str, tuple[str, ...]], FileBackedCache[LoadedTemplate]] = {}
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
        unsubscribe_url: str | None = SAMPLE_UNSUBSCRIBE_URL,
    ) -> RenderedContent:
        """Render a template. The same files, parameters, locale and schema version always give the same output.

        Files are checked for changes at most once a second (see ``ReloadIntervals``), and ``RenderLimits`` bounds each
        render. Large HTML bodies that are not urgent are processed one at a time, because dozens of busy threads would
        leave an urgent email almost no share of the interpreter.

        The bodies get ``unsubscribe_url``, unless it is None or a parameter has that name.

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
        if unsubscribe_url is not None:
            values.setdefault("unsubscribe_url", unsubscribe_url)
        text = None if loaded.text is None else self._render_file(loaded, loaded.text, values)
        html = None if loaded.html is None else self._render_file(loaded, loaded.html, values)
        images: Mapping[str, LoadedAttachment] = {}
        inlined_css_chars = 0
        if text is not None and is_blank(text) and not loaded.is_subject_only:
            text = None
        if html is not None:
            if is_urgent or len(html) < _LARGE_HTML_CHARS:
                text, html, images, inlined_css_chars = self._postprocess_html(loaded, text, html)
            else:
                with self._large_html_lock:
                    text, html, images, inlined_css_chars = self._postprocess_html(loaded, text, html)
        unique_images: Sequence[LoadedAttachment] = ()
        if images:
            # Several paths may refer to the same image.
            unique_images = list({image.content_id: image for image in images.values()}.values())
        snapshot = loaded.get_snapshot(images)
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
            inlined_css_chars=inlined_css_chars,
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
    ) -> tuple[LoadedTemplate, dict[str, Any]]:
        """Load a template and validate its parameters. Return the template and its rendering context."""
        chain = build_locale_chain(locale)
        reloading = self._loaded.get((name, chain))
        if reloading is None:
            self._validate_template_name(name)
            reloading = self._get_or_load(
                self._loaded, (name, chain), lambda watch: self._loader.load(name, chain, watch)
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

    def _render_subject(self, loaded: LoadedTemplate, values: dict[str, Any]) -> str:
        self._environment.meter.reset_budget()
        subject = clean_subject(self._render_file(loaded, loaded.subject, values))
        if subject:
            return subject
        if reads_variables(loaded.subject.environment, loaded.loader.sources[str(loaded.subject.filename)]):
            return NO_SUBJECT
        raise TemplateError(
            "template_error", f"template {loaded.name!r}: the subject is empty. Write a subject line in {SUBJECT}"
        )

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

    def get_manifest(self, name: str) -> Manifest:
        """Return the parsed ``template.toml``. Raise ``TemplateError`` if the template is missing or invalid."""
        return self._get_manifest(name)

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

    def list_names(self) -> tuple[str, ...]:
        """Return all template names, sorted. Each call scans the folders."""
        return tuple(sorted(self._folders.list_names()))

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

    def find_misnamed_locale_folders(self, name: str) -> dict[str, str]:
        """Return a dict that maps each locale folder that is ignored during rendering to the folder that is used.

        The value is empty if the folder is not named after a known language.
        Raises ``TemplateError`` if the template does not exist.
        """
        self._validate_template_name(name)
        watch = FileChangeTracker()
        template_folder = self._folders.find_template_folder(name, watch)
        misnamed = {}
        for folder in list_content_folders(template_folder):
            if folder.startswith("_"):
                continue
            locale = parse_folder_locale(folder)
            expected = find_locale_folder(template_folder, locale, watch) if is_known_locale(locale) else ""
            if folder != expected:
                misnamed[folder] = expected
        return misnamed

    def analyze(self, name: str, locale: str | None = None) -> TemplateAnalysis:
        """Return the parameters and files that the template uses and any unsafe HTML, without rendering it.

        Raises ``TemplateError`` as ``render`` does.
        """
        self._validate_template_name(name)
        loaded = self._loader.load(name, build_locale_chain(locale), FileChangeTracker())
        try:
            analysis = analyze_template(loaded.environment, loaded.loader)
            if analysis.translated_files:
                loaded.catalogs.load()
        except TemplateError:
            raise
        except Exception as error:  # noqa: BLE001 - compilation can raise any Python error
            raise convert_render_error(error, name, loaded.loader.sources) from None
        return analysis

    @staticmethod
    def _validate_template_name(name: object) -> None:
        if not isinstance(name, str) or not is_template_name(name):
            raise TemplateError(
                "template_not_found",
                f"{str(name)[:80]!r} is not a valid template name. Use letters, digits, '_', '-' and '.', "
                "with '/' between folders",
            )

    def _get_or_load[K, V](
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
        return self._get_or_load(self._manifests, name, partial(self._loader.load_manifest, name)).get()

    def _render_file(self, loaded: LoadedTemplate, template: Template, values: dict[str, Any]) -> str:
        try:
            return self._environment.meter.join_output(list(template.root_render_func(template.new_context(values))))
        except TemplateError, MemoryError:
            raise
        except Exception as error:  # noqa: BLE001 - a template may raise anything
            raise convert_render_error(error, loaded.name, loaded.loader.sources) from None

    def _postprocess_html(
        self, loaded: LoadedTemplate, text: str | None, html: str
    ) -> tuple[str | None, str | None, Mapping[str, LoadedAttachment], int]:
        """Inline the CSS, embed the images and generate a text body if there is none.

        Returns ``(text, html, images, inlined_css_chars)``. A body that has no visible content is returned as None.
        """
        inlines = loaded.manifest.inline_css and loaded.loader.may_contain("<style")
        # Hidden elements can be detected only after their styles are inlined.
        inlined = styled = html
        if inlines or text is None:
            inlined, styled = apply_style_sheets(html, max_chars=self._limits.output_chars)
        is_empty = False
        if text is None:
            with suppress(RenderLimitError):  # The HTML is a complete email without a text alternative.
                generated, is_empty = extract_visible_content(styled)
                if not is_empty and not is_blank(generated):
                    text = generated
        else:
            is_empty = is_blank_html(styled)
        if is_empty:
            return text, None, {}, 0
        inlined_css_chars = 0
        if inlines:
            inlined_css_chars = len(inlined) - len(html)
            html = inlined
        if not loaded.loader.may_contain(*IMAGE_KEYWORDS):
            return text, html, {}, inlined_css_chars
        try:
            html, images = self._images.embed(html, loaded.image_folders, list(loaded.loader.sources.values()))
        except ImageEmbeddingError as error:
            raise convert_image_error(error, loaded.name, loaded.html_file) from None
        return text, html, images, inlined_css_chars
