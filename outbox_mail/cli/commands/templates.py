"""The ``outbox-mail templates`` commands."""

import os
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Annotated
lazy from collections.abc import Mapping

import typer
lazy import psycopg
lazy from rich.text import Text

from outbox_mail.cli import options
from outbox_mail.cli.environment import (
    TEMPLATES_VARIABLE,
    connect_database,
    open_template_sources,
    read_configured_template_locations,
    read_default_locale,
    read_setting,
)
from outbox_mail.cli.help_groups import SectionedHelpGroup
from outbox_mail.cli.output import (
    build_table,
    build_text,
    create_console,
    escape_control_characters,
    format_time,
    print_json,
)
from outbox_mail.cli.parsing import get_operator_name
from outbox_mail.config.django_project import is_django_project
from outbox_mail.errors import ConfigurationError, OutboxMailError
from outbox_mail.text import format_quantity
lazy from outbox_mail.mail.providers.config import parse_provider_url, read_providers_file
lazy from outbox_mail.mail.secrets.keys import SETTING, parse_encryption_keys
lazy from outbox_mail.mail.templates import Templates
lazy from outbox_mail.mail.templates.storage.database_source import DatabaseSource
lazy from outbox_mail.mail.templates.storage.django_folders import exclude_django_templates
lazy from outbox_mail.mail.templates.storage.layout import find_layout_problem
lazy from outbox_mail.mail.templates.storage.sources import DATABASE, EMPTY_SOURCE, InMemoryPath
lazy from outbox_mail.operations.templates import versions
lazy from outbox_mail.operations.templates.lint import check_templates
lazy from outbox_mail.operations.templates.lint_findings import LintFinding
lazy from outbox_mail.operations.templates.pending_emails import render_pending_emails
lazy from outbox_mail.operations.templates.provider_support import ProviderSupport
lazy from outbox_mail.operations.templates.versions import PushResult, StoredVersion, explain_unused_versions


def check(
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[NAME]…", help="The templates to check. Default: all.")
    ] = None,
    strict: Annotated[
        bool, typer.Option("--strict", help="Treat warnings as errors, except those that a correct template can get.")
    ] = False,
    json: options.Json = False,
) -> None:
    """Check templates by rendering every sample in every locale.

    Reports invalid files, undeclared or unused parameters, broken links, images without alt text, oversized subjects or
    bodies, and features that the provider lacks. Needs no database or network and sends nothing. Exits with 1 if there
    is an error, and with 2 if there are no templates.
    """
    sources = open_template_sources()
    templates = Templates(sources, default_locale=read_default_locale())
    sender = read_setting("OUTBOX_MAIL_DEFAULT_SENDER") or "check@example.com"
    available = templates.list_names()
    configured = read_setting(TEMPLATES_VARIABLE)
    if configured is None and is_django_project():
        available = exclude_django_templates(available)
    elif configured != EMPTY_SOURCE:
        problem = find_layout_problem(sources, available)
        if problem:
            raise ConfigurationError(f"{TEMPLATES_VARIABLE}: {'. '.join(problem)}")
    checked = []
    if names or available:
        providers = _load_provider_support()
        checked = list(check_templates(templates, names or available, default_sender=sender, providers=providers))
    findings = [finding for _, template_findings in checked for finding in template_findings]
    errors = sum(finding.error for finding in findings)
    warnings = len(findings) - errors
    if json:
        print_json({"templates": [name for name, _ in checked], "findings": [asdict(finding) for finding in findings]})
    else:
        _print_findings(checked, errors, warnings)
    if errors or (strict and not all(finding.advisory for finding in findings)):
        raise typer.Exit(1)


def _load_provider_support() -> ProviderSupport | None:
    """Return the configured providers, or None if there are none or this environment lacks what they need."""
    try:
        file = read_setting("OUTBOX_MAIL_PROVIDERS")
        if file:
            return ProviderSupport(read_providers_file(Path(file), os.environ))
        url = read_setting("OUTBOX_MAIL_PROVIDER_URL")
        if url:
            return ProviderSupport(parse_provider_url(url))
    except ConfigurationError as error:
        # A CI job often has the providers file without its secrets.
        typer.echo(escape_control_characters(f"outbox-mail: the providers were not checked: {error}"), err=True)
    return None


def _print_findings(checked: Sequence[tuple[str, Sequence[LintFinding]]], errors: int, warnings: int) -> None:
    out = create_console()
    for name, findings in checked:
        if not findings:
            out.print(build_text(f"{name}: good", "green"))
        for finding in findings:
            out.print(_format_finding(finding), soft_wrap=True)
    counts = ((len(checked), "template"), (errors, "error"), (warnings, "warning"))
    out.print(", ".join(format_quantity(count, noun) for count, noun in counts))


def _format_finding(finding: LintFinding) -> Text:
    where = [finding.template]
    if finding.file and finding.line:
        where.append(f"{finding.file}:{finding.line}")
    elif finding.file:
        where.append(finding.file)
    if finding.locale:
        where.append(f"locale {finding.locale}")
    if finding.sample:
        where.append(f"sample {finding.sample}")
    line = build_text("error ", "red") if finding.error else build_text("warning ", "yellow")
    return line.append_text(build_text(f"{', '.join(where)}: {finding.problem}. {finding.advice} [{finding.code}]"))


Name = Annotated[
    str,
    typer.Argument(help="The name of a template or layout directory."),
]


def push(
    folder: Annotated[Path, typer.Argument(help="The directory that contains the template directories.")],
    *,
    reason: options.Reason,
    by: options.OperatorName = None,
    name: Annotated[
        list[str] | None, typer.Option("--name", help="Push only this template or layout directory. May be repeated.")
    ] = None,
    json: options.Json = False,
) -> None:
    """Store changed templates in the database and activate them.

    If any template does not compile, nothing is changed. Warns if sampled pending emails would fail, or if
    OUTBOX_MAIL_TEMPLATES does not select a template. Exits with 1 if files before database: override every pushed one.
    """
    others = open_template_sources(stored=False, missing=True)
    with connect_database() as connection:
        done = versions.push_templates(
            connection, folder, name or (), by=get_operator_name(by), reason=reason, others=others
        )
    locations = read_configured_template_locations()
    unused = versions.explain_unused_versions([item.name for item in done], locations)
    _print_push_results(done, unused, json=json)
    _warn_about_pending_emails(locations)
    if _are_all_overridden([item.name for item in done], locations, pushed_folder=folder):
        raise typer.Exit(1)


def _warn_about_pending_emails(locations: Sequence[str]) -> None:
    for warning in _check_pending_emails(locations):
        typer.echo(escape_control_characters(f"outbox-mail: {warning}"), err=True)


def _check_pending_emails(locations: Sequence[str]) -> list[str]:
    """Return warnings about the pending emails that the active templates cannot render."""
    try:
        sources = open_template_sources(missing=True)
        # Workers may have templates that this machine lacks. Without database:, the local ones only supply layouts.
        if DATABASE in locations:
            names = Templates(sources).list_names()
        else:
            sources.insert(0, InMemoryPath(DatabaseSource(connect_database)))
            names = Templates(sources[:1]).list_names()
        templates = Templates(sources, default_locale=read_default_locale())
        keys = parse_encryption_keys(read_setting(SETTING) or "")
        with connect_database() as connection:
            report = render_pending_emails(connection, templates, keys, names)
    except (OutboxMailError, psycopg.Error) as error:
        # The change has been committed, so the command must not fail.
        return [f"pending emails were not checked: {error}"]
    return [*report.failures, *(f"{reason}. {advice}" for reason, advice in report.omissions.items())]


def activate(
    name: Name,
    version: Annotated[
        int, typer.Argument(min=1, max=2**31 - 1, help="The version number, as listed by templates history.")
    ],
    *,
    reason: options.Reason,
    by: options.OperatorName = None,
    json: options.Json = False,
) -> None:
    """Activate a stored version of a template.

    Pending emails also use this version. Warns if sampled ones would fail, or if OUTBOX_MAIL_TEMPLATES does not
    select the stored template, and exits with 1 if a source that it lists before database: overrides it.
    """
    others = open_template_sources(stored=False, missing=True)
    with connect_database() as connection:
        done = versions.activate_template_version(
            connection, name, version, by=get_operator_name(by), reason=reason, others=others
        )
    locations = read_configured_template_locations()
    _print_push_results([done], versions.explain_unused_versions([name], locations), json=json)
    _warn_about_pending_emails(locations)
    if _are_all_overridden([name], locations):
        raise typer.Exit(1)


def _are_all_overridden(names: Sequence[str], locations: Sequence[str], *, pushed_folder: Path | None = None) -> bool:
    """Return whether the sources before the database have all of these templates, so that no email changes."""
    # Sources without the database may be those of a checkout or a CI job, which say nothing about the workers.
    if not names or DATABASE not in locations:
        return False
    earlier = []
    for location in locations[: locations.index(DATABASE)]:
        # If the pushed folder is itself a source, its files are in use whether or not the stored copies are.
        if pushed_folder is not None and Path(location).resolve() == pushed_folder.resolve():
            break
        earlier.append(location)
    return explain_unused_versions(names, [*earlier, DATABASE]).keys() == set(names)


def list_(json: options.Json = False) -> None:
    """List the active templates and layouts in the database."""
    with connect_database() as connection:
        stored = versions.list_active_versions(connection)
    if stored or json:
        _print_versions(stored, json=json)
    else:
        create_console().print(
            "No templates are stored in the database. To list the templates on disk, run outbox-mail templates check",
            soft_wrap=True,
        )


def history(name: Name, json: options.Json = False) -> None:
    """List the stored versions of a template, newest first."""
    with connect_database() as connection:
        stored = versions.list_template_versions(connection, name)
    _print_versions(stored, json=json)


def _warn_about_unused(unused: Mapping[str, str]) -> None:
    for name, cause in sorted(unused.items()):
        typer.echo(escape_control_characters(f"outbox-mail: the stored {name} is not used: {cause}"), err=True)


def _print_push_results(done: Sequence[PushResult], unused: Mapping[str, str], *, json: bool) -> None:
    _warn_about_unused(unused)
    if json:
        print_json([{"name": item.name, "version": item.version, "changed": item.changed} for item in done])
        return
    for item in done:
        if item.name in unused:
            state, style = "stored, but not in use", "yellow"
        elif item.changed:
            state, style = "active", "green"
        else:
            state, style = "already active", ""
        create_console().print(build_text(f"{item.name}: version {item.version} is {state}", style))


def _format_state(version: StoredVersion, unused: Mapping[str, str]) -> Text:
    if not version.active:
        return build_text("")
    if version.name in unused:
        return build_text("not in use", "yellow")
    return build_text("active", "green")


def _print_versions(versions: Sequence[StoredVersion], *, json: bool) -> None:

    unused = explain_unused_versions([item.name for item in versions], read_configured_template_locations())
    _warn_about_unused(unused)
    if json:
        print_json(versions)
        return
    rows: list[list[str | Text]] = [
        [
            item.name,
            str(item.version),
            _format_state(item, unused),
            format_time(item.created_at),
            item.created_by,
            item.reason,
            format_time(item.activated_at),
            item.activated_by or "",
            item.activation_reason or "",
        ]
        for item in versions
    ]
    pushed, activated = ["pushed (UTC)", "by", "reason"], ["activated (UTC)", "activated by", "activation reason"]
    columns = ["name", "version", "", *pushed, *activated]
    table = build_table(
        columns,
        rows,
        right=["version"],
        whole=["name"],
        optional=["pushed (UTC)", "by", "activated (UTC)", "activated by"],
        second_line=["reason", "activation reason"],
    )
    create_console().print(table)


app = typer.Typer(
    name="templates",
    help="Check templates and manage their versions in the database.",
    cls=SectionedHelpGroup,
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
)

app.command()(check)
app.command()(push)
app.command("list")(list_)
app.command()(history)
app.command()(activate)
