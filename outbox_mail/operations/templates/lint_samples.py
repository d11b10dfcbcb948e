"""Find the problems in a template that appear only when its samples are rendered."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from outbox_mail.errors import ComposeError, TemplateError
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.html.missing_images import describe_missing_image, find_missing_images
from outbox_mail.mail.templates.inspection.analysis import TemplateAnalysis
from outbox_mail.mail.templates.manifest import Manifest
from outbox_mail.mail.templates.subjects import NO_SUBJECT
from outbox_mail.operations.preview import compose_test_email
from outbox_mail.operations.templates.lint_findings import LintFinding, convert_error_to_finding, make_manifest_finding
from outbox_mail.operations.templates.lint_html import HtmlIssue, check_html

MAX_SUBJECT_CHARS: Final = 100
"""The subject length that triggers a warning. Desktop clients show about 70 characters, and phones about 40."""
TEST_ADDRESS: Final = "check@example.com"
BUILT_IN_PARAMETERS: Final = frozenset({"schema_version", "unsubscribe_url"})


@dataclass(frozen=True, slots=True)
class SampleLinter:
    """Renders and composes the samples of one template, as a worker would."""

    templates: Templates
    name: str
    default_sender: str
    message_id_domain: str

    def check(self, manifest: Manifest, analysis: TemplateAnalysis, locale: str) -> Iterator[LintFinding]:
        """Yield the problems of every sample in one locale."""
        samples: Mapping[str, Mapping[str, Any]] = manifest.samples
        if not samples:
            if {use.path[0] for use in analysis.used} - BUILT_IN_PARAMETERS - analysis.global_names:
                yield self._make_no_sample_finding()
                html = _find_path_by_filename(analysis, "body.html")
                text = _find_path_by_filename(analysis, "body.txt")
                if html and not any(analysis.files[file].strip() for file in (html, text) if file):
                    yield LintFinding(
                        self.name,
                        "empty_content",
                        "the email body is empty",
                        "Add content to body.html",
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
                compose_test_email(
                    content,
                    self.name,
                    to=TEST_ADDRESS,
                    default_sender=self.default_sender,
                    message_id_domain=self.message_id_domain,
                )
            except (TemplateError, ComposeError) as error:
                if error.code == "parameter_missing" and not manifest.samples:
                    # The analysis does not see every parameter, as in {% set total = total | abs %}.
                    yield self._make_no_sample_finding()
                else:
                    yield convert_error_to_finding(self.name, error, locale=locale, sample=sample)
                continue
            yield from self._check_rendered_content(content, analysis, locale, sample)

    def _check_rendered_content(
        self, content: RenderedContent, analysis: TemplateAnalysis, locale: str, sample: str
    ) -> Iterator[LintFinding]:
        issues = []
        if content.html is not None:
            found = check_html(content.html, inlined_css_chars=content.inlined_css_chars)
            issues = [_replace_cid_with_filename(issue, content) for issue in found]
        has_own_placeholder = any(NO_SUBJECT in source for source in analysis.files.values())
        if content.subject == NO_SUBJECT and not has_own_placeholder:
            yield LintFinding(
                self.name,
                "template_error",
                "the subject is empty",
                "Make subject.txt produce text for this sample",
                locale=locale,
                sample=sample,
                file=_find_path_by_filename(analysis, "subject.txt"),
            )
        if len(content.subject) > MAX_SUBJECT_CHARS:
            yield LintFinding(
                self.name,
                "subject_too_long",
                f"the subject has {len(content.subject)} characters, but email clients show only 40 to 70",
                "Shorten the subject",
                error=False,
                locale=locale,
                sample=sample,
                file=_find_path_by_filename(analysis, "subject.txt"),
            )
        html_file = _find_path_by_filename(analysis, "body.html")
        if content.html is None and html_file:
            yield LintFinding(
                self.name,
                "html_empty",
                "the rendered HTML is empty, so the email is sent as plain text only",
                "Make the template produce content for this sample, or remove the HTML file",
                error=False,
                locale=locale,
                sample=sample,
                file=html_file,
            )
        if not (content.text or "").strip():
            yield LintFinding(
                self.name,
                "text_empty",
                "the text part is empty, but some email clients and most spam filters rely on it",
                "Add content to body.txt",
                error=False,
                locale=locale,
                sample=sample,
                file=_find_path_by_filename(analysis, "body.txt") or html_file,
            )
        for content_id in find_missing_images(content):
            # A sample has no attachments, so the application may well provide the image.
            problem, advice = describe_missing_image(content_id)
            issue = HtmlIssue("inline_image_missing", problem, advice, value=f"cid:{content_id}")
            file, line = _find_issue_location(issue, analysis)
            yield LintFinding(self.name, issue.code, problem, advice, False, locale, sample, file, line, advisory=True)
        for issue in issues:
            file, line = _find_issue_location(issue, analysis)
            if issue.literal_only and line is None:
                continue
            yield LintFinding(
                self.name, issue.code, issue.problem, issue.advice, issue.error, locale, sample, file, line
            )

    def _make_no_sample_finding(self) -> LintFinding:
        return make_manifest_finding(
            self.name,
            "no_sample",
            "the template uses parameters but has no sample, so it was compiled but not rendered",
            "Add [samples.default] with example parameters",
        )


def _find_path_by_filename(analysis: TemplateAnalysis, file: str) -> str:
    return next((name for name in analysis.files if name.rpartition("/")[2] == file), "")


def _replace_cid_with_filename(issue: HtmlIssue, content: RenderedContent) -> HtmlIssue:
    """Return the issue with an inline image's ``cid:`` reference replaced by the image's file name.

    Template authors know the file name, but not the generated content id.
    """
    for image in content.images:
        shown = f"cid:{image.content_id}"
        if issue.value == shown:
            return replace(issue, value=image.filename, problem=issue.problem.replace(shown, image.filename))
    return issue


def _find_issue_location(issue: HtmlIssue, analysis: TemplateAnalysis) -> tuple[str, int | None]:
    """Return the template file and line number where an HTML issue originates.

    The line number is None if the offending value is not in any template file, for example because it is a
    parameter.
    """
    if issue.value:
        for file, text in analysis.files.items():
            if not file.endswith(".html"):
                continue
            for number, line in enumerate(text.splitlines(), 1):
                if issue.value in line or issue.value.replace("&", "&amp;") in line:
                    return file, number
    return _find_path_by_filename(analysis, "body.html"), None
