"""Looking for what would go wrong with templates, before a message does."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from outbox_mail.errors import ComposeError, NotFoundError, TemplateError
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.analysis import Examined, Used
from outbox_mail.mail.templates.expressions import ITEM
from outbox_mail.mail.templates.manifest import FILE_NAME, Manifest
from outbox_mail.mail.templates.parameters import Kind
from outbox_mail.operations.preview import composed
from outbox_mail.operations.templates.lint_html import Flaw, html_flaws

LONGEST_SUBJECT: Final = 100
"""Programs on a desk show some 70 characters of a subject, on a phone some 40."""

_CHECKED_TO: Final = "check@example.com"
# As errors of templates begin; the findings name the place beside the problem.
_PLACE: Final = re.compile(r"template '[^']*'(?:, (?P<file>[^\s:]+)(?: line (?P<line>\d+))?)?: ")
_MAIL_FILES: Final = frozenset({"subject.txt", "body.html", "body.txt"})
_ONE_BRACE: Final = re.compile(r"(?<!\{)\{ ?([A-Za-z_]\w*) ?\}(?!\})")
_BUILT_IN: Final = frozenset({"schema_version"})


@dataclass(frozen=True, slots=True)
class Finding:
    """One thing that is wrong with a template. ``error``: a mail would fail, or mislead its reader."""

    template: str
    code: str
    problem: str
    advice: str
    error: bool = True
    locale: str = ""
    """Empty: the default, or all of them."""
    sample: str = ""
    file: str = ""
    line: int | None = None


def check_templates(
    templates: Templates,
    names: Iterable[str] = (),
    *,
    default_sender: str = _CHECKED_TO,
    message_id_domain: str = "example.com",
) -> Iterator[tuple[str, list[Finding]]]:
    """Each template's name with its findings, one after the other; all templates when ``names`` is empty.

    Each of its samples is rendered and composed in each of its locales, within the bounds of a worker. Nothing is sent
    or fetched. Raises ``NotFoundError`` for a name that is no template, before any is checked.
    """
    known = templates.names()
    wanted = list(dict.fromkeys(names)) or known
    if missing := [name for name in wanted if name not in known]:
        raise NotFoundError(f"there is no template {missing[0]!r}. There are: {', '.join(known) or 'none'}")
    for name in wanted:
        check = _Check(templates, name, default_sender, message_id_domain)
        yield name, _each_once(check.findings())


def _each_once(findings: Iterable[Finding]) -> list[Finding]:
    """What several samples or locales show in the same place is said once, for the first of them."""
    kept: dict[tuple[object, ...], Finding] = {}
    for found in findings:
        place = (found.file, found.line) if found.line else (found.locale, found.file)
        # Without the code: a file that is not there is found by looking and by rendering.
        kept.setdefault((found.problem, place), found)
    return sorted(kept.values(), key=lambda found: not found.error)


@dataclass(frozen=True, slots=True)
class _Check:
    templates: Templates
    name: str
    default_sender: str
    message_id_domain: str

    def findings(self) -> Iterator[Finding]:
        try:
            manifest = self.templates.manifest(self.name)
        except TemplateError as error:
            yield self._from(error, file=FILE_NAME)
            return
        yield from self._unread()
        used: dict[tuple[str, ...], Used] = {}
        broken = False
        for locale in ("", *self.templates.locales(self.name)):
            try:
                examined = self.templates.examine(self.name, locale or None)
            except TemplateError as error:
                broken = True
                yield self._from(error, locale=locale)
                continue
            for found in examined.used:
                if found.path[0] in (manifest.parameters or {}) or found.path[0] not in examined.passed_on:
                    used.setdefault(found.path, found)
            yield from self._absent(examined, locale)
            yield from self._unsafe(examined, locale)
            yield from self._links(manifest, examined, locale)
            yield from self._braces(manifest, examined, locale)
            yield from self._languages(examined, locale)
            yield from self._rendered(manifest, examined, locale)
        yield from self._declared(manifest, used, all_seen=not broken)

    def _from(
        self, error: TemplateError | ComposeError, *, locale: str = "", sample: str = "", file: str = ""
    ) -> Finding:
        said, _, advice = error.without_requeue.rpartition(". ")
        place = _PLACE.match(said)
        problem = said[place.end() :] if place else said or advice
        file = file or (place and place["file"]) or (FILE_NAME if problem.startswith("parameters.") else "")
        return Finding(
            self.name,
            error.code,
            problem,
            advice,
            locale=locale,
            sample=sample,
            file=f"{self.name}/{file}" if file == FILE_NAME else file,
            line=int(place["line"]) if place and place["line"] else None,
        )

    def _unread(self) -> Iterator[Finding]:
        for folder, locale in self.templates.unread_languages(self.name).items():
            yield Finding(
                self.name,
                "locale_unread",
                f"nobody gets the mail in the folder {folder!r}",
                f"Call it {locale}" if locale else "Call it as a language's tag: tr, tr-TR",
                error=False,
                file=f"{self.name}/{folder}",
            )

    def _absent(self, examined: Examined, locale: str) -> Iterator[Finding]:
        for absent in examined.absent:
            problem, advice = "is not there", "Write it below the template folders, or mend its name"
            if absent.is_other:
                problem, advice = "is no template's", "Give it the ending of one, such as .html or .txt"
            yield Finding(
                self.name,
                "file_missing",
                f"the file {absent.name!r} {problem}",
                advice,
                locale=locale,
                file=absent.file,
                line=absent.line,
            )

    def _unsafe(self, examined: Examined, locale: str) -> Iterator[Finding]:
        for found in examined.unsafe:
            if found.scheme is None:
                code = "attribute_unquoted"
                problem = f"{found.name}={{{{ … }}}} has no quotes, so a parameter with a blank could add attributes"
                advice = f'Write {found.name}="{{{{ … }}}}"'
            else:
                code, advice = "link_scheme", "Use https:, mailto: or tel:"
                problem = f"{found.name} begins with '{found.scheme}', which readers of mail do not open"
            yield Finding(self.name, code, problem, advice, locale=locale, file=found.file, line=found.line)

    def _links(self, manifest: Manifest, examined: Examined, locale: str) -> Iterator[Finding]:
        for found in examined.links:
            if not _is_address(manifest.parameters, found.path):
                shown = ".".join(found.path).replace(f".{ITEM}", ITEM)
                yield Finding(
                    self.name,
                    "link_untyped",
                    f"a link begins with {shown!r}, which may be 'javascript:…' or lead nowhere",
                    f'Give it the type "url" below [parameters] in {FILE_NAME}',
                    error=False,
                    locale=locale,
                    file=found.file,
                    line=found.line,
                )

    def _braces(self, manifest: Manifest, examined: Examined, locale: str) -> Iterator[Finding]:
        known = {name for parameters in (manifest.parameters or {}, *manifest.samples.values()) for name in parameters}
        for file, text in examined.files.items():
            for found in _ONE_BRACE.finditer(text):
                if found[1] in known:
                    yield Finding(
                        self.name,
                        "brace_missing",
                        f"readers see {found[0]!r} as it stands",
                        f"Write {{{{ {found[1]} }}}}",
                        error=False,
                        locale=locale,
                        file=file,
                        line=text.count("\n", 0, found.start()) + 1,
                    )

    def _languages(self, examined: Examined, locale: str) -> Iterator[Finding]:
        own = [name.rpartition("/") for name in examined.files if name.startswith(f"{self.name}/")]
        mails = {file: folder for folder, _, file in own if file in _MAIL_FILES}
        default = sorted(file for file, folder in mails.items() if folder == self.name)
        if locale and default and len(default) < len(mails):
            yield Finding(
                self.name,
                "two_languages",
                f"in {locale} its subject and body are in two languages: {default[0]} is that of the default",
                f"Write {self.name}/{locale}/{default[0]}",
                locale=locale,
                file=f"{self.name}/{default[0]}",
            )

    def _rendered(self, manifest: Manifest, examined: Examined, locale: str) -> Iterator[Finding]:
        samples: Mapping[str, Mapping[str, Any]] = manifest.samples
        if not samples:
            if {found.path[0] for found in examined.used} - _BUILT_IN:
                yield Finding(
                    self.name,
                    "no_sample",
                    "it uses parameters and has no sample, so it was compiled and not rendered",
                    "Write [samples.default] with the parameters of one mail",
                    error=False,
                    file=f"{self.name}/{FILE_NAME}",
                )
                html, text = (_own(examined, file) for file in ("body.html", "body.txt"))
                if html and not any(examined.files[file].strip() for file in (html, text) if file):
                    yield Finding(
                        self.name,
                        "empty_content",
                        "there is nothing to read",
                        "Write body.html",
                        locale=locale,
                        file=html,
                    )
                return
            samples = {"": {}}
        for sample, parameters in samples.items():
            try:
                content = self.templates.render(
                    self.name, parameters, locale=locale or None, schema_version=manifest.schema_version or 1
                )
                composed(
                    content,
                    self.name,
                    to=_CHECKED_TO,
                    default_sender=self.default_sender,
                    message_id_domain=self.message_id_domain,
                )
            except (TemplateError, ComposeError) as error:
                yield self._from(error, locale=locale, sample=sample)
                continue
            yield from self._content(content, examined, locale, sample)

    def _content(self, content: RenderedContent, examined: Examined, locale: str, sample: str) -> Iterator[Finding]:
        flaws = [] if content.html is None else [_by_file(flaw, content) for flaw in html_flaws(content.html)]
        if len(content.subject) > LONGEST_SUBJECT:
            yield Finding(
                self.name,
                "subject_too_long",
                f"the subject has {len(content.subject)} characters, of which readers see 40 to 70",
                "Shorten it",
                error=False,
                locale=locale,
                sample=sample,
                file=_own(examined, "subject.txt"),
            )
        if content.html is None and (file := _own(examined, "body.html")):
            yield Finding(
                self.name,
                "html_empty",
                "nothing is left of the HTML, so the mail goes out as text alone",
                "Write what it shows then, or remove the file",
                error=False,
                locale=locale,
                sample=sample,
                file=file,
            )
        if not (content.text or "").strip():
            yield Finding(
                self.name,
                "text_empty",
                "the text part is empty, which is what some readers and most filters look at",
                "Write body.txt",
                error=False,
                locale=locale,
                sample=sample,
                file=_own(examined, "body.txt") or _own(examined, "body.html"),
            )
        for flaw in flaws:
            file, line = _place(flaw, examined)
            if flaw.literal_only and line is None:
                continue
            yield Finding(self.name, flaw.code, flaw.problem, flaw.advice, flaw.error, locale, sample, file, line)

    def _declared(
        self, manifest: Manifest, used: Mapping[tuple[str, ...], Used], *, all_seen: bool
    ) -> Iterator[Finding]:
        declared = manifest.parameters
        if declared is None:
            return
        for path, found in used.items():
            if path[0] not in _BUILT_IN and (undeclared := _undeclared(declared, path)):
                yield Finding(
                    self.name,
                    "parameter_undeclared",
                    f"{undeclared!r} is used and not declared",
                    f"Declare it below [parameters] in {FILE_NAME}, or mend its name",
                    file=found.file,
                    line=found.line,
                )
        names = {path[0] for path in used}
        for name in declared if all_seen else ():
            if name not in names:
                yield self._of_manifest("parameter_unused", f"{name!r} is declared and never used", "Take it out")
        for sample, parameters in manifest.samples.items():
            for name in parameters.keys() - declared.keys():
                yield self._of_manifest(
                    "sample_undeclared",
                    f"the sample {sample!r} has {name!r}, which is not declared",
                    "Declare it, or take it out of the sample",
                )
        for name in manifest.sensitive - declared.keys():
            yield self._of_manifest(
                "sensitive_undeclared",
                f"{name!r} is called sensitive and not declared: a parameter of another name may be shown",
                "Declare it, or mend its name",
                error=True,
            )

    def _of_manifest(self, code: str, problem: str, advice: str, *, error: bool = False) -> Finding:
        return Finding(self.name, code, problem, advice, error, file=f"{self.name}/{FILE_NAME}")


def _undeclared(declared: Mapping[str, Kind], path: tuple[str, ...]) -> str | None:
    """The part of ``path`` that is declared nowhere; None when all is, or may be anything."""
    fields: Mapping[str, Kind] | None = declared
    for depth, name in enumerate(path, 1):
        if fields is None:
            return None
        if (kind := fields.get(name)) is None:
            # The methods of objects (items, get) are no fields.
            return None if depth > 1 and hasattr(dict, name) else ".".join(path[:depth])
        fields = kind.fields
    return None


def _is_address(declared: Mapping[str, Kind] | None, path: tuple[str, ...]) -> bool:
    """Whether a message is refused if a link can't begin with what it passes."""
    kind = Kind("object", fields=declared)
    for name in path:
        found = kind.items if name == ITEM else (kind.fields or {}).get(name)
        if found is None:
            return False
        kind = found
    return kind.type == "url"


def _own(examined: Examined, file: str) -> str:
    return next((name for name in examined.files if name.rpartition("/")[2] == file), "")


def _by_file(flaw: Flaw, content: RenderedContent) -> Flaw:
    """Of a picture of the template's own: its file, as the template names it."""
    for image in content.images:
        shown = f"cid:{image.content_id}"
        if flaw.value == shown:
            return replace(flaw, value=image.filename, problem=flaw.problem.replace(shown, image.filename))
    return flaw


def _place(flaw: Flaw, examined: Examined) -> tuple[str, int | None]:
    """Where the template has the flaw's value as it stands; without a line when it was made of parameters."""
    if flaw.value:
        for file, text in examined.files.items():
            if not file.endswith(".html"):
                continue
            for number, line in enumerate(text.splitlines(), 1):
                if flaw.value in line or flaw.value.replace("&", "&amp;") in line:
                    return file, number
    return _own(examined, "body.html"), None
