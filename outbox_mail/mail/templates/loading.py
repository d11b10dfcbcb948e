"""Load and compile one template for one locale."""

import logging
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from jinja2 import Environment, Template

from outbox_mail.config.django_settings import read_variable
from outbox_mail.config.environment import clean_environment_value
from outbox_mail.errors import ConfigurationError, ErrorClass, TemplateError
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.compose.content import TemplateSnapshot
from outbox_mail.mail.templates.html.text_from_html import is_blank
from outbox_mail.mail.templates.jinja.filters import add_filters
from outbox_mail.mail.templates.jinja.hook import HOOK_VARIABLE, apply_hook_options, load_template_hook
from outbox_mail.mail.templates.jinja.sandbox import ResourceLimitedEnvironment
from outbox_mail.mail.templates.known_locales import is_known_locale
from outbox_mail.mail.templates.manifest import FILE_NAME, Manifest, parse_manifest
from outbox_mail.mail.templates.names import build_locale_chain
from outbox_mail.mail.templates.render_errors import convert_render_error, suggest_fix
from outbox_mail.mail.templates.render_limits import RenderLimits
from outbox_mail.mail.templates.storage.file_cache import FileChangeTracker
from outbox_mail.mail.templates.storage.layout import HTML, SUBJECT, TEXT
from outbox_mail.mail.templates.storage.locale_folders import find_locale_folder
from outbox_mail.mail.templates.storage.lookup import CompiledTemplateCache, LocaleLoader, TemplateSearchPath
from outbox_mail.mail.templates.storage.sources import AnyPath
from outbox_mail.mail.templates.storage.version import build_snapshot
from outbox_mail.mail.templates.translation.catalogs import LocaleCatalogs
from outbox_mail.mail.templates.translation.file_languages import FileLanguages
from outbox_mail.mail.templates.translation.locale_filters import (
    DEFAULT_LOCALE,
    LocaleFilters,
    build_lookup_order,
    resolve_locale,
)

logger = logging.getLogger(__name__)

_MAX_SNAPSHOTS: Final = 100
"""The maximum number of snapshots per template and locale, until its files change."""


@dataclass(slots=True, kw_only=True)
class LoadedTemplate:
    """The compiled files of one template in one locale."""

    name: str
    loader: LocaleLoader
    environment: Environment
    manifest: Manifest
    subject: Template
    text: Template | None
    html: Template | None
    image_folders: tuple[AnyPath, ...]
    """The folders searched for images, most specific first."""
    manifest_text: str
    catalogs: LocaleCatalogs
    default_locale: str
    """The default locale with which a snapshot is rendered. It is empty if the manifest's language applies."""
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

    def get_snapshot(self, images: Mapping[str, LoadedAttachment]) -> TemplateSnapshot | None:
        """Return a cached snapshot of the template files and images that were used for rendering.

        Returns None if a new snapshot is needed but the template has reached its limit of snapshots.
        """
        # Included files are loaded lazily and never dropped, so their count identifies the set.
        sources = self.loader.sources
        key: object = len(sources) + len(self.catalogs.files)
        if images:
            key = (key, *((path, image.content_id) for path, image in images.items()))
        known = self.versions.get(key)
        if known is not None:
            return known
        if len(self.versions) >= _MAX_SNAPSHOTS:
            return None
        files = {path: source.encode() for path, source in dict(sources).items()} | self.catalogs.files
        files[f"{self.name}/{FILE_NAME}"] = self.manifest_text.encode()
        files |= {f"{self.name}/{path}": image.data for path, image in images.items()}
        return self.versions.setdefault(key, build_snapshot(self.name, self.default_locale, files))


class TemplateLoader:
    """Reads templates from the search path. It caches only compiled code."""

    def __init__(
        self,
        folders: TemplateSearchPath,
        environment: ResourceLimitedEnvironment,
        limits: RenderLimits,
        default_locale: str,
        hook: str | None,
    ) -> None:
        self._folders = folders
        self._environment = environment
        self._limits = limits
        self._default_locale = default_locale
        self._hook = hook
        self._code_cache = CompiledTemplateCache()

    def load_manifest(self, name: str, watch: FileChangeTracker) -> Manifest:
        """Load only the manifest of a template. Raises ``TemplateError`` if it is missing or invalid."""
        manifest, _text = self._read_manifest(name, watch, self._folders.pin(watch))
        return manifest

    def _read_manifest(self, name: str, watch: FileChangeTracker, folders: TemplateSearchPath) -> tuple[Manifest, str]:
        path = folders.find_template_folder(name, watch) / FILE_NAME
        folders.require_inside_template_folders(path)
        try:
            text = watch.read(path, self._limits.source_bytes) or ""
            return _parse_and_check_manifest(text), text
        except ValueError as problem:
            raise TemplateError(
                "template_error", f"template {name!r}, {path}: {problem}. {suggest_fix(str(problem))}"
            ) from None

    def load(self, name: str, chain: tuple[str, ...], watch: FileChangeTracker) -> LoadedTemplate:
        """Load a template for a chain of locales. Raises ``TemplateError`` if it is missing or invalid."""
        folders = self._folders.pin(watch)
        manifest, manifest_text = self._read_manifest(name, watch, folders)
        root = folders.find_template_folder(name, watch)
        for _ in name.split("/"):
            root = root.parent
        default_locale = self._default_locale or manifest.language or DEFAULT_LOCALE
        locale = _choose_locale(name, chain, default_locale)
        lookup_order = build_lookup_order(chain[0]) if chain else ()
        # The template's language selects locale folders, as a message's locale does. The setting does not.
        is_language_the_default = manifest.language is not None and not self._default_locale
        if is_language_the_default and locale not in lookup_order:
            lookup_order = (*lookup_order, *build_lookup_order(locale))
        loader = LocaleLoader(folders, lookup_order, self._code_cache, self._limits.source_bytes)
        # Also watch the files that are included lazily during rendering.
        loader.watch = watch
        loader.own = root
        catalogs = LocaleCatalogs(folders, locale, watch, self._environment.meter)
        environment = self._build_environment(loader, catalogs)
        language = manifest.language or _choose_default_language(default_locale, locale)
        languages = FileLanguages(name, language, lookup_order, environment, catalogs)
        loader.select_environment = languages.select_environment
        subject, text, html = _load_subject_and_bodies(environment, loader, root, name, lookup_order)
        languages.follow_body([str(body.filename) for body in (text, html) if body is not None], loader)
        locale_folders = [find_locale_folder(root / name, tag, watch) for tag in lookup_order]
        image_folders = (*(root / f"{name}/{folder}" for folder in locale_folders), root / name, root)
        return LoadedTemplate(
            name=name,
            loader=loader,
            environment=environment,
            manifest=manifest,
            subject=subject,
            text=text,
            html=html,
            image_folders=image_folders,
            manifest_text=manifest_text,
            catalogs=catalogs,
            default_locale="" if is_language_the_default else default_locale,
        )

    def _build_environment(self, loader: LocaleLoader, catalogs: LocaleCatalogs) -> ResourceLimitedEnvironment:
        """Return a Jinja2 environment with the locale's filters and translations, customised by the template hook.

        Raises a retryable ``TemplateError`` if the hook cannot be loaded.
        """
        hook = self._hook
        if hook is None:
            values = (value for name, value in os.environ.items() if name.upper() == HOOK_VARIABLE)
            hook = clean_environment_value(next(values, read_variable(HOOK_VARIABLE)))
        try:
            options = load_template_hook(hook)
        except ConfigurationError as error:
            raise TemplateError("template_unreadable", str(error), error_class=ErrorClass.UNAVAILABLE) from error
        environment = self._environment.overlay(loader=loader)
        environment.meter.reset_budget()
        environment.find_translation = catalogs.find_translation
        environment.report_markup = loader.report_markup
        environment.globals = self._environment.globals.copy()
        environment.globals.update({"locale": catalogs.locale})
        add_filters(environment, LocaleFilters(resolve_locale(catalogs.locale)).get_filters())
        apply_hook_options(environment, options)
        return environment


def _choose_locale(name: str, chain: tuple[str, ...], default_locale: str) -> str:
    """Return the locale for translations and formatting: the message's if it is known, or else the default."""
    if chain:
        if is_known_locale(chain[0]):
            return chain[0]
        # For example "Turkish". Sending in the default language is better than failing, but deserves a warning.
        logger.warning("template_locale_unknown", extra={"template": name, "locale": chain[0]})
    return build_locale_chain(default_locale)[0]


def _choose_default_language(default_locale: str, locale: str) -> str:
    """Return the language of untranslated text if the manifest states none: that of the default locale."""
    default, requested = resolve_locale(default_locale), resolve_locale(locale)
    # The default en-GB says that the text is English, not that a reader in en-US should get British dates.
    return locale if (default.language, default.script) == (requested.language, requested.script) else default_locale


def _parse_and_check_manifest(text: str) -> Manifest:
    manifest = parse_manifest(text)
    # Producers also parse manifests, and must not have to load Babel.
    if manifest.language is not None and not is_known_locale(manifest.language):
        raise ValueError(f"language: {manifest.language!r} is not a known language tag, such as 'en' or 'pt-BR'")
    return manifest


def _load_subject_and_bodies(
    environment: Environment, loader: LocaleLoader, root: AnyPath, name: str, chain: tuple[str, ...]
) -> tuple[Template, Template | None, Template | None]:
    """Return the subject, the text body and the HTML body. Both bodies come from the same locale."""
    subject = text = html = None
    try:
        for locale in (*chain, ""):
            if subject is None:
                subject = loader.load_from_root(environment, root, f"{name}/{SUBJECT}", locale, loader.watch)
            if text is None and html is None:
                text = loader.load_from_root(environment, root, f"{name}/{TEXT}", locale, loader.watch)
                html = loader.load_from_root(environment, root, f"{name}/{HTML}", locale, loader.watch)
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
    return subject, text, html
