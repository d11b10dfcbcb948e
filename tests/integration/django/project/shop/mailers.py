"""Restores the outbox backend, which Django's test runner replaces."""

from django.test import override_settings

BACKEND = "outbox_mail.django.EmailBackend"


def use_outbox_backend(**options: object) -> override_settings:
    return override_settings(MAILERS={"default": {"BACKEND": BACKEND, "OPTIONS": options}})
