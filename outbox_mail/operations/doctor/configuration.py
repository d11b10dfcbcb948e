"""Check the settings and the files that they name. ``CHECKS`` lists the checks that also run without a database."""

import stat
import sys
from pathlib import Path
from typing import Final

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.compose.dkim_keys import RECOMMENDED_RSA_BITS
from outbox_mail.mail.from_address import load_dkim_key_ring, load_sender_domains, parse_default_sender
from outbox_mail.mail.providers.config import ProviderConfig, load_provider_config
from outbox_mail.mail.providers.registry import redact_url
from outbox_mail.mail.staging_safeguards import load_staging_restrictions
from outbox_mail.operations.auth.api_tokens import load_api_callers
from outbox_mail.operations.auth.console_users import read_users_file
from outbox_mail.operations.doctor.attachments import check_attachment_stores
from outbox_mail.operations.doctor.broker_checks import check_broker, check_remote_control
from outbox_mail.operations.doctor.finding import CheckResult, pluralize, report_ok, report_problem, report_warning
from outbox_mail.operations.doctor.oauth import check_access_tokens
from outbox_mail.operations.doctor.sessions import list_worker_providers
from outbox_mail.operations.doctor.templates import check_templates
from outbox_mail.settings import Settings

NO_LOCAL_KEYS_NOTICE: Final = (
    "no keys are configured here, but workers may have their own: run doctor in a worker's environment"
)
_NON_DELIVERING_PROVIDERS: Final = {"console", "memory"}
_URL_SETTING: Final = "OUTBOX_MAIL_PROVIDER_URL"


def check_provider(settings: Settings) -> list[CheckResult]:
    """Check that the email provider configuration is valid, and that OAuth providers can obtain an access token.

    This check does not send email or connect to a mail server.
    """
    title = "providers" if settings.providers else "provider"
    setting = "OUTBOX_MAIL_PROVIDERS" if settings.providers else _URL_SETTING
    if settings.provider_is_missing:
        names = list_worker_providers(settings)
        if names:
            return [report_ok(title, f"not configured here; workers use {', '.join(names)}")]
    if settings.only_events:
        return [report_ok(title, "not configured: workers deliver events only")]
    if settings.provider_is_missing:
        advice = (
            f"Set {_URL_SETTING} to your email provider, such as smtp://user:password@host:587. "
            "If workers have their own settings, run doctor in their environment"
        )
        return [report_problem(title, "not configured: workers cannot start", advice)]
    try:
        configured = load_provider_config(settings)
        created = configured.create_providers()
    except ConfigurationError as error:
        return [report_problem(title, str(error), f"Fix {setting}")]
    summary = _describe_providers(configured, settings)
    result = report_ok(title, summary)
    non_delivering = [name for name, instance in created.items() if instance.name in _NON_DELIVERING_PROVIDERS]
    if non_delivering:
        if settings.providers:
            summary = f"{', '.join(non_delivering)} of {summary}"
        result = report_warning(title, f"{summary} does not deliver email", f"Set {setting} before going live")
    tokens = check_access_tokens(created, settings)
    for instance in created.values():
        instance.close()
    return [result, *tokens]


def _describe_providers(config: ProviderConfig, settings: Settings) -> str:
    if not settings.providers:
        return redact_url(*config.urls.values())
    summary = ", ".join(f"{name}: {redact_url(url)}" for name, url in config.urls.items())
    routes = len(config.routes.rules)
    if routes:
        summary += f"; {routes} {pluralize(routes, 'route', 'routes')}"
    return summary


def check_staging(settings: Settings) -> CheckResult | list[CheckResult]:
    """Warn if staging mode is enabled, because emails may then not reach their real recipients."""
    try:
        rules = load_staging_restrictions(settings)
    except ConfigurationError as error:
        return report_problem("staging", str(error), "Correct this staging setting, or unset it")
    effects = []
    if rules:
        effects.append(f"email is {rules.rule}")
    if settings.destinations:
        if settings.dry_run:
            effects.append("no event is delivered")
        elif settings.dry_run_remote_events:
            effects.append("events are not delivered to remote destinations")
        elif rules:
            effects.append("events go to their destinations, but to an account's URL only if allow names its host")
    if not effects:
        return []
    return report_warning("staging", "; ".join(effects), "This is expected outside production; see the staging guide")


def check_sender(settings: Settings) -> CheckResult:
    """Check the default From address, warn about placeholder domains, and report the allowed From domains."""
    try:
        sender = parse_default_sender(settings)
        domains = load_sender_domains(settings)
    except ConfigurationError as error:
        return report_problem(
            "sender", str(error), "Correct the sender settings. Workers cannot start until this is fixed"
        )
    if "default_sender" not in settings.model_fields_set:
        return report_warning(
            "sender",
            "OUTBOX_MAIL_DEFAULT_SENDER is not set, so email without a From address of its own waits",
            "Set it to an address of your domain, and restart the workers",
        )
    values = {
        "OUTBOX_MAIL_DEFAULT_SENDER": settings.default_sender,
        "OUTBOX_MAIL_MESSAGE_ID_DOMAIN": settings.message_id_domain,
    }
    unset = [name for name, value in values.items() if value.rstrip(">").endswith((".localdomain", "@localhost"))]
    if unset:
        return report_warning(
            "sender",
            f"not a public domain: {', '.join(unset)}",
            "Use your own domain, or receiving servers may distrust your email",
        )
    allowed = "any domain, as OUTBOX_MAIL_SENDER_DOMAINS is not set"
    if domains:
        allowed = ", ".join(sorted(domains.allowed))
    return report_ok("sender", f"{sender.domain}; email may be sent from {allowed}")


def describe_missing_keys(settings: Settings, consequence: str) -> str:
    """Return the message to show when no DKIM or encryption keys are configured.

    If this process does not appear to have a worker's settings, the message adds that workers may have their own keys.
    """
    return NO_LOCAL_KEYS_NOTICE if settings.provider_is_missing else consequence


def check_dkim(settings: Settings) -> CheckResult:
    """Check that each DKIM key can be loaded, is long enough and is not world-readable.

    Also warn if a provider would invalidate the signatures. DNS records are not checked.
    """
    try:
        signing = load_dkim_key_ring(settings)
    except ConfigurationError as error:
        return report_problem(
            "dkim", str(error), "Correct the DKIM settings or key file. Workers cannot start until this is fixed"
        )
    if signing is None:
        unsigned = "no keys: email is sent unsigned, unless the provider signs it"
        return report_ok("dkim", describe_missing_keys(settings, unsigned))
    keys = signing.keys
    summary = ", ".join(f"{key.selector}._domainkey.{key.domain} ({key.algorithm})" for key in keys)
    short = [key.domain for key in keys if key.algorithm == "rsa-sha256" and key.bits < RECOMMENDED_RSA_BITS]
    if short:
        return report_warning(
            "dkim",
            f"{summary}; an RSA key of {', '.join(short)} has fewer than {RECOMMENDED_RSA_BITS} bits",
            f"Generate a longer key: openssl genrsa -out dkim.pem {RECOMMENDED_RSA_BITS}",
        )
    # Windows reports every file as readable by others.
    others = 0 if sys.platform == "win32" else stat.S_IROTH
    world_readable = [str(key.file) for key in keys if key.file and key.file.stat().st_mode & others]
    if world_readable:
        return report_warning(
            "dkim",
            f"{summary}; world-readable: {', '.join(world_readable)}",
            "Run chmod o-r on the file so that other users cannot read the private key",
        )
    changes = _find_dkim_conflict(settings)
    if changes:
        return report_warning(
            "dkim",
            f"{summary}; {changes}",
            "Set dkim = false for this provider in the providers file, or remove your DKIM keys",
        )
    return report_ok("dkim", summary)


def _find_dkim_conflict(settings: Settings) -> str:
    """Describe how a provider would invalidate DKIM signatures, or return an empty string if none would."""
    try:
        config = load_provider_config(settings)
        providers = config.create_providers()
    except ConfigurationError:
        return ""  # Reported by the provider check.
    for name, created in providers.items():
        created.close()
        if name in config.unsigned:
            continue
        if not created.capabilities.raw:
            return f"{name} rebuilds emails, which drops these signatures"
        if not created.capabilities.keeps_message_id:
            return f"{name} replaces the Message-ID, which breaks these signatures"
    return ""


def check_api(settings: Settings) -> CheckResult | list[CheckResult]:
    """Check that the API tokens file is valid, if one is configured."""
    if not settings.api_tokens:
        return []
    try:
        return report_ok("api", f"tokens for {', '.join(load_api_callers(settings).names)}")
    except ConfigurationError as error:
        return report_problem(
            "api", str(error), "Fix the file or OUTBOX_MAIL_API_TOKENS. The API cannot start until then"
        )


def check_console(settings: Settings) -> CheckResult | list[CheckResult]:
    """Check that the console users file is valid, if one is configured."""
    if not settings.console_users:
        return []
    try:
        read_users_file(Path(settings.console_users))
    except ConfigurationError as error:
        advice = "Fix the file or OUTBOX_MAIL_CONSOLE_USERS. The console cannot start until then"
        return report_problem("console", str(error), advice)
    return report_ok("console", f"users loaded from {settings.console_users}")


CHECKS: Final = (
    check_provider,
    check_staging,
    check_templates,
    check_attachment_stores,
    check_sender,
    check_dkim,
    check_api,
    check_console,
    check_broker,
    check_remote_control,
)
CHECKS_WITHOUT_MAIL: Final = (
    check_provider,
    check_staging,
    check_api,
    check_console,
    check_broker,
    check_remote_control,
)
