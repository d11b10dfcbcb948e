"""Find the mailers in Django's settings that use the outbox."""

from typing import Any

from django.conf import settings
from django.utils.module_loading import import_string

from outbox_mail.django.email_backend import EmailBackend


def find_outbox_mailers() -> dict[str, dict[str, Any]]:
    """Return the options of each Django mailer that uses the outbox, keyed by mailer alias.

    The ``EMAIL_BACKEND`` setting is treated as the mailer named ``default``.
    """
    if hasattr(settings, "MAILERS"):
        mailers = settings.MAILERS
    else:
        mailers = {"default": {"BACKEND": getattr(settings, "EMAIL_BACKEND", "")}}
    return {
        alias: mailer.get("OPTIONS", {})
        for alias, mailer in mailers.items()
        if _is_outbox_backend(mailer.get("BACKEND"))
    }


def find_attachment_stores() -> dict[str, Any]:
    """Return the project's attachment stores, keyed by the name of the setting that defines each store."""
    stores = {"OUTBOX_MAIL_ATTACHMENT_STORE": getattr(settings, "OUTBOX_MAIL_ATTACHMENT_STORE", None)}
    for alias, options in find_outbox_mailers().items():
        stores[f"MAILERS[{alias!r}]: attachment_store"] = options.get("attachment_store")
    return {setting: store for setting, store in stores.items() if store}


def _is_outbox_backend(path: str | None) -> bool:
    try:
        backend = import_string(path or "")
    except ImportError:
        return False
    return isinstance(backend, type) and issubclass(backend, EmailBackend)
