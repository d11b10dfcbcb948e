"""Random histories in Django, with two tenants if the project has django-tenants."""

from contextlib import nullcontext

from django.apps import apps
from django.core.management import call_command
from django.test import TransactionTestCase

from tests.support.capture_history import CaptureHistory
from tests.support.django_sync.store.erp import DjangoWriter, erp, sync
from tests.support.memory_erp import LocalDelivery
lazy from tests.support.django_sync.tenant_cases import create_tenants


def create_accounts():
    return create_tenants("oak", "elm") if apps.is_installed("django_tenants") else nullcontext(())


def play(seed):
    erp.records.clear()
    with create_accounts() as accounts:
        CaptureHistory(
            DjangoWriter(), sync, LocalDelivery(erp, sync), seed + (100 if accounts else 200), accounts
        ).play()
    assert {action for action, *_ in erp.writes} >= {"create", "update"}


class FirstSeed(TransactionTestCase):
    def test_erp_follows(self):
        play(0)


class FurtherSeeds(TransactionTestCase):
    def test_erp_follows(self):
        for seed in range(1, 9):
            with self.subTest(seed=seed):
                play(seed)
            call_command("flush", interactive=False)
