"""Watches the store as an application does."""

from django.apps import AppConfig


class StoreConfig(AppConfig):
    name = "tests.support.django_sync.store"

    def ready(self):
        from tests.support.django_sync.store.erp import sync

        sync.watch()
