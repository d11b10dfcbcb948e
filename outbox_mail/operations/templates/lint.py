"""Find problems in templates before they affect real messages."""

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from outbox_mail.errors import NotFoundError, TemplateError
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.data.parameters import ParameterSpec
from outbox_mail.mail.templates.inspection.analysis import ParameterUse, TemplateAnalysis
from outbox_mail.mail.templates.inspection.expressions import ITEM
from outbox_mail.mail.templates.manifest import FILE_NAME, PRIORITY_ADVICE, PRIORITY_PROBLEM, Manifest
from outbox_mail.mail.templates.storage.layout import is_common_locale
from outbox_mail.mail.templates.storage.locale_folders import parse_folder_locale
from outbox_mail.operations.templates.lint_defaults import check_language, check_time_zones
from outbox_mail.operations.templates.lint_findings import (
    LintFinding,
    convert_error_to_finding,
    deduplicate_findings,
    make_manifest_finding,
)
from outbox_mail.operations.templates.lint_patterns import check_patterns
from outbox_mail.operations.templates.lint_samples import BUILT_IN_PARAMETERS, TEST_ADDRESS, SampleLinter
from outbox_mail.operations.templates.provider_support import ProviderSupport

_MAIL_FILES: Final = frozenset({"subject.txt", "body.html", "body.txt"})
_SINGLE_BRACES: Final = re.compile(r"(?<!\{)\{ ?([A-Za-z_]\w*) ?\}(?!\})")
_KEYWORD: Final = re.compile(r"[(,]\s*(\w+) ?=")


def check_templates(
    templates: Templates,
    names: Iterable[str] = (),
    *,
    default_sender: str = TEST_ADDRESS,
    message_id_domain: str = "example.com",
    providers: ProviderSupport | None = None,
) -> Iterator[tuple[str, list[LintFinding]]]:
    """Lint the named templates, or all templates by default, and yield ``(name, findings)`` for each template.

    Each template is rendered with all of its sample parameters in every locale, under the same resource limits as in
    a worker. Nothing is sent or downloaded. Raises ``NotFoundError`` before linting if a name is unknown.
    """
    known = templates.list_names()
    selected = list(dict.fromkeys(names)) or known
    missing = [name for name in selected if name not in known]
    if missing:
        raise NotFoundError(f"there is no template {missing[0]!r}. Available: {', '.join(known) or 'none'}")
    for name in selected:
        sample_linter = SampleLinter(templates, name, default_sender, message_id_domain)
        findings = list(_TemplateLinter(templates, name, sample_linter).run())
        if providers is not None:
            findings += [
                LintFinding(name, refusal.code, refusal.problem, refusal.advice, error=refusal.always_fails)
                for refusal in providers.find_refusals(templates, name, default_sender)
            ]
        yield name, deduplicate_findings(findings)


@dataclass(frozen=True, slots=True)
class _TemplateLinter:
    templates: Templates
    name: str
    sample_linter: SampleLinter

    def run(self) -> Iterator[LintFinding]:
        try:
            manifest = self.templates.get_manifest(self.name)
        except TemplateError as error:
            yield convert_error_to_finding(self.name, error, file=FILE_NAME)
            return
        if manifest.has_priority:
            yield make_manifest_finding(
                self.name, "priority_unsupported", PRIORITY_PROBLEM, PRIORITY_ADVICE, error=True
            )
        if manifest.is_essential:
            problem = "essential is no longer a setting, because a complaint stops only optional email"
            advice = "Remove it, and send this template without bulk priority or a List-Unsubscribe header"
            yield make_manifest_finding(self.name, "essential_unsupported", problem, advice, error=True)
        yield from self._check_locale_folders()
        used: dict[tuple[str, ...], ParameterUse] = {}
        broken = False
        for locale in ("", *self.templates.list_locales(self.name)):
            try:
                analysis = self.templates.analyze(self.name, locale or None)
            except TemplateError as error:
                broken = True
                yield convert_error_to_finding(self.name, error, locale=locale)
                continue
            provided = analysis.shared_variables | analysis.global_names
            for use in analysis.used:
                if use.path[0] in (manifest.parameters or {}) or use.path[0] not in provided:
                    used.setdefault(use.path, use)
            yield from self._check_missing_files(analysis, locale)
            yield from self._check_unsafe_attributes(analysis, locale)
            yield from self._check_links(manifest, analysis, locale)
            yield from self._check_single_braces(manifest, analysis, locale)
            yield from self._check_translations(analysis, locale)
            yield from check_patterns(self.name, analysis, locale)
            yield from check_time_zones(self.name, analysis, locale)
            yield from check_language(self.name, manifest, analysis, locale)
            yield from self.sample_linter.check(manifest, analysis, locale)
        yield from self._check_parameter_declarations(manifest, used, all_seen=not broken)

    def _check_locale_folders(self) -> Iterator[LintFinding]:
        parent, _, last = self.name.rpartition("/")
        if parent and is_common_locale(last):
            yield LintFinding(
                self.name,
                "locale_unread",
                f"the folder is a separate template, not a translation, because {parent} has no subject.txt",
                f"Move the files of the default locale into {parent}",
                error=False,
            )
        for folder, used in self.templates.find_misnamed_locale_folders(self.name).items():
            if used:
                problem = f"the folder {folder!r} is never used, because {used!r} has the same locale"
                advice = f"Move its files into {used}, or remove it"
            else:
                problem = f"the folder {folder!r} matches no locale and is never used"
                advice = "Rename the folder to a language tag, such as tr or tr-TR"
            yield LintFinding(self.name, "locale_unread", problem, advice, file=f"{self.name}/{folder}")

    def _check_missing_files(self, analysis: TemplateAnalysis, locale: str) -> Iterator[LintFinding]:
        for absent in analysis.absent:
            problem, advice = "does not exist", "Add the file to a template folder, or fix the name"
            if absent.has_disallowed_type:
                problem, advice = "is not a template file", "Use a template extension, such as .html or .txt"
            yield LintFinding(
                self.name,
                "file_missing",
                f"the file {absent.name!r} {problem}",
                advice,
                locale=locale,
                file=absent.file,
                line=absent.line,
            )

    def _check_unsafe_attributes(self, analysis: TemplateAnalysis, locale: str) -> Iterator[LintFinding]:
        for attribute in analysis.unsafe:
            if attribute.scheme is None:
                code = "attribute_unquoted"
                problem = (
                    f"{attribute.name}={{{{ … }}}} is unquoted, so a parameter with a space could inject attributes"
                )
                advice = f'Write {attribute.name}="{{{{ … }}}}"'
            else:
                code = "link_scheme"
                advice = "Use an https:, mailto: or tel: URL"
                problem = f"{attribute.name} begins with '{attribute.scheme}', which email clients do not open"
            yield LintFinding(self.name, code, problem, advice, locale=locale, file=attribute.file, line=attribute.line)

    def _check_links(self, manifest: Manifest, analysis: TemplateAnalysis, locale: str) -> Iterator[LintFinding]:
        for use in analysis.links:
            if use.path[0] in analysis.global_names and use.path[0] not in (manifest.parameters or {}):
                continue
            if not _is_url_parameter(manifest.parameters, use.path):
                shown = ".".join(use.path).replace(f".{ITEM}", ITEM)
                yield LintFinding(
                    self.name,
                    "link_untyped",
                    f"a link begins with {shown!r}, a parameter that is not validated as a URL "
                    "and could contain 'javascript:…'",
                    f'Declare the parameter with the type "url" under [parameters] in {FILE_NAME}',
                    error=False,
                    locale=locale,
                    file=use.file,
                    line=use.line,
                )

    def _check_single_braces(
        self, manifest: Manifest, analysis: TemplateAnalysis, locale: str
    ) -> Iterator[LintFinding]:
        known = {name for parameters in (manifest.parameters or {}, *manifest.samples.values()) for name in parameters}
        for file, text in analysis.files.items():
            formatted: set[str] = set()
            if file in analysis.translated_files and ".format(" in text:
                formatted = set(_KEYWORD.findall(text))
            for match in _SINGLE_BRACES.finditer(text):
                # A message such as _("Hello {name}").format(name=name) fills in its own braces.
                if match[1] in known and match[1] not in formatted:
                    yield LintFinding(
                        self.name,
                        "brace_missing",
                        f"{match[0]!r} has single braces and will appear literally",
                        f"Write {{{{ {match[1]} }}}}",
                        locale=locale,
                        file=file,
                        line=text.count("\n", 0, match.start()) + 1,
                    )

    def _check_translations(self, analysis: TemplateAnalysis, locale: str) -> Iterator[LintFinding]:
        own = [name.rpartition("/") for name in analysis.files if name.startswith(f"{self.name}/")]
        folders = {file: folder for folder, _, file in own if file in _MAIL_FILES}
        default = sorted(file for file, folder in folders.items() if folder == self.name)
        untranslated = [file for file in default if f"{self.name}/{file}" not in analysis.translated_files]
        if locale and untranslated and len(default) < len(folders):
            # A new folder with the standard spelling would hide the existing one.
            names = (folder.removeprefix(f"{self.name}/") for folder in folders.values() if folder != self.name)
            locale_folder = next((name for name in names if parse_folder_locale(name) == locale), locale)
            yield LintFinding(
                self.name,
                "two_languages",
                f"locale {locale} mixes two languages: {untranslated[0]} falls back to the default locale",
                f"Add {self.name}/{locale_folder}/{untranslated[0]}",
                locale=locale,
                file=f"{self.name}/{untranslated[0]}",
            )

    def _check_parameter_declarations(
        self, manifest: Manifest, used: Mapping[tuple[str, ...], ParameterUse], *, all_seen: bool
    ) -> Iterator[LintFinding]:
        declared = manifest.parameters
        if declared is None:
            return
        for path, use in used.items():
            undeclared = _find_undeclared_parameter(declared, path)
            if undeclared and path[0] not in BUILT_IN_PARAMETERS:
                yield LintFinding(
                    self.name,
                    "parameter_undeclared",
                    f"the parameter {undeclared!r} is used but not declared",
                    f"Declare the parameter under [parameters] in {FILE_NAME}, or fix the name",
                    file=use.file,
                    line=use.line,
                )
        names = {path[0] for path in used}
        for name in declared:
            if all_seen and name not in names:
                yield make_manifest_finding(
                    self.name,
                    "parameter_unused",
                    f"the parameter {name!r} is declared but never used",
                    "Remove the declaration",
                )
        for sample, parameters in manifest.samples.items():
            for name in parameters.keys() - declared.keys():
                yield make_manifest_finding(
                    self.name,
                    "sample_undeclared",
                    f"the sample {sample!r} sets the parameter {name!r}, which is not declared",
                    "Declare the parameter, or remove it from the sample",
                )
        for name in manifest.sensitive - declared.keys():
            yield make_manifest_finding(
                self.name,
                "sensitive_undeclared",
                f"the parameter {name!r} is marked sensitive but not declared. "
                "If the name is misspelled, the real parameter is not protected",
                "Declare the parameter, or fix the name",
                error=True,
            )


def _find_undeclared_parameter(declared: Mapping[str, ParameterSpec], path: tuple[str, ...]) -> str | None:
    """Return the dotted name of the first undeclared part of a parameter path, such as ``order.total``.

    Return None if the whole path is declared, or if it leads into a parameter whose fields are not specified.
    """
    fields: Mapping[str, ParameterSpec] | None = declared
    for depth, name in enumerate(path, 1):
        if fields is None:
            return None
        kind = fields.get(name)
        if kind is None:
            # Dict methods, such as items and get, are not fields.
            if depth > 1 and hasattr(dict, name):
                return None
            return ".".join(path[:depth])
        fields = kind.fields
    return None


def _is_url_parameter(declared: Mapping[str, ParameterSpec] | None, path: tuple[str, ...]) -> bool:
    """Return whether the parameter at ``path`` is declared as a URL, and therefore validated."""
    kind = ParameterSpec("object", fields=declared)
    for name in path:
        fields = kind.fields or {}
        child = kind.items if name == ITEM else fields.get(name)
        if child is None:
            return False
        kind = child
    return kind.type == "url"
