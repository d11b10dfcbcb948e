"""Check that the templates can be rendered and sent, and that an outbox without any does not need them."""

from typing import Any, Final

from psycopg import Connection

from outbox_mail.config.django_project import is_django_project
from outbox_mail.errors import ConfigurationError, TemplateError
from outbox_mail.mail.providers.config import load_provider_config
from outbox_mail.mail.secrets.keys import parse_encryption_keys
from outbox_mail.mail.template_usage import has_recent_templated_emails, retention_needs_templates
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.jinja.hook import load_template_hook
from outbox_mail.mail.templates.storage.database_source import DatabaseSource
from outbox_mail.mail.templates.storage.django_folders import exclude_django_templates
from outbox_mail.mail.templates.storage.layout import find_layout_problem
from outbox_mail.mail.templates.storage.sources import EMPTY_SOURCE, open_template_sources
from outbox_mail.operations.doctor.finding import CheckResult, report_ok, report_problem, report_warning
from outbox_mail.operations.doctor.sessions import make_connection_factory
from outbox_mail.operations.templates.pending_emails import render_pending_emails
from outbox_mail.operations.templates.provider_support import ProviderSupport
from outbox_mail.settings import Settings
from outbox_mail.text import format_quantity

_MAX_LISTED: Final = 5


def check_templates(settings: Settings) -> CheckResult | list[CheckResult]:
    """Check that every template can be read, compiled and sent, and render those that use no parameters."""
    if settings.lacks_templates:
        return report_ok("templates", "no templates folder, so only emails without a template can be sent")
    if settings.templates == (EMPTY_SOURCE,):
        return []
    return _check_template_sources(settings)


def _check_template_sources(settings: Settings) -> CheckResult:
    try:
        sources = open_template_sources(settings.templates, DatabaseSource(make_connection_factory(settings)))
        load_template_hook(settings.template_hook)
        library = Templates(sources, default_locale=settings.default_locale, hook=settings.template_hook)
    except ConfigurationError as error:
        return report_problem(
            "templates", str(error), "Correct the template settings, or copy the templates to this machine"
        )
    try:
        names = library.list_names()
    except TemplateError as error:
        return report_problem("templates", str(error), "Fix OUTBOX_MAIL_DATABASE_URL, or run outbox-mail migrate")
    if "templates" not in settings.model_fields_set and is_django_project():
        names = exclude_django_templates(names)
        if not names:
            return report_ok("templates", "no outbox-mail templates, so only emails without a template can be sent")
    problem = find_layout_problem(sources, names)
    if problem:
        details, advice = problem
        return report_problem(
            "templates", details, f"{advice}. If you use no templates, set OUTBOX_MAIL_TEMPLATES to {EMPTY_SOURCE}"
        )
    return _check_template_files(library, names, settings)


def _check_template_files(library: Templates, names: tuple[str, ...], settings: Settings) -> CheckResult:
    broken = []
    for name in names:
        problem = _find_template_problem(library, name)
        if problem is not None:
            broken.append(problem)
    if broken:
        return report_problem(
            "templates",
            f"errors in {len(broken)} of {format_quantity(len(names), 'template')}: {_join_problems(broken)}",
            "Fix the template files. Pending messages will use the corrected templates automatically. "
            "To send FAILED messages again, run outbox-mail requeue",
        )
    refused = _check_provider_support(library, names, settings)
    return refused or report_ok("templates", f"{len(names)} in {', '.join(settings.templates)}")


def _find_template_problem(library: Templates, name: str) -> str | None:
    try:
        library.get_policy(name)
        analysis = library.analyze(name)
        if analysis.absent:
            absent = analysis.absent[0]
            return f"template {name!r}, {absent.file} line {absent.line}: there is no template file {absent.name!r}"
        if not analysis.uses_parameters:
            library.render(name, {})
    except TemplateError as error:
        if error.code != "parameter_missing":
            return str(error)
    return None


def _check_provider_support(library: Templates, names: tuple[str, ...], settings: Settings) -> CheckResult | None:
    try:
        providers = ProviderSupport(load_provider_config(settings))
    except ConfigurationError:
        return None  # Reported by the provider check.
    failing: list[str] = []
    limited: list[str] = []
    for name in names:
        for refusal in providers.find_refusals(library, name, settings.default_sender)[:1]:
            problems = failing if refusal.always_fails else limited
            problems.append(f"{name}: {refusal.problem}")
    advice = "Change the template, or route it to another provider. For details, run outbox-mail templates check"
    if failing:
        return report_problem("templates", _join_problems(failing + limited), advice)
    if limited:
        return report_warning("templates", _join_problems(limited), advice)
    return None


def _join_problems(problems: list[str]) -> str:
    listed = problems[:_MAX_LISTED]
    if len(problems) > _MAX_LISTED:
        listed.append(f"and {len(problems) - _MAX_LISTED} more")
    return "; ".join(listed)


def check_pending_emails(connection: Connection[Any], settings: Settings) -> list[CheckResult]:
    """Warn if the templates cannot render a sample of the pending emails, or if the sample cannot be read."""
    if settings.only_events or settings.lacks_templates or settings.templates == (EMPTY_SOURCE,):
        return []
    name = "pending emails"
    try:
        sources = open_template_sources(settings.templates, DatabaseSource(make_connection_factory(settings)))
        library = Templates(sources, default_locale=settings.default_locale, hook=settings.template_hook)
        keys = parse_encryption_keys(settings.parameter_keys.get_secret_value())
    except ConfigurationError:
        return []  # Reported by the template or secrets check.
    report = render_pending_emails(connection, library, keys)
    results = [report_warning(name, reason, advice) for reason, advice in report.omissions.items()]
    advice = "Fix the template before these emails are due, or cancel them"
    if report.failures:
        results.append(report_warning(name, _join_problems(report.failures), advice))
    elif report.checked_count and not results:
        results.append(report_ok(name, f"rendered a sample of {report.checked_count}"))
    return results


def check_templates_in_use(connection: Connection[Any], settings: Settings) -> CheckResult | list[CheckResult]:
    """Warn if there is no templates folder, but workers need one to send emails or to run the retention job."""
    if settings.only_events or not settings.lacks_templates:
        return []
    if has_recent_templated_emails(connection) or retention_needs_templates(
        connection, sent_days=settings.retention_sent_days, failed_days=settings.retention_failed_days
    ):
        return report_warning(
            "templates",
            "some emails use a template, but there is no templates folder. A worker without it cannot send them, and "
            "postpones archiving, per-template retention and the removal of old secrets",
            "Set OUTBOX_MAIL_TEMPLATES to your templates, or to an empty folder if you no longer use any",
        )
    return []
