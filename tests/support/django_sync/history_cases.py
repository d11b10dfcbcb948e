"""Random histories in Django, with two tenants if the project has django-tenants."""

from django.apps import apps
from django.core.management import call_command
from django.test import TransactionTestCase

from tests.support.capture_history import CaptureHistory
from tests.support.django_sync.store.erp import DjangoWriter, erp, sync
lazy from tests.support.django_sync.tenant_cases import create_tenants


def play(seed):
    erp.records.clear()
    if apps.is_installed("django_tenants"):
        with create_tenants("oak", "elm"):
            CaptureHistory(DjangoWriter(), sync, erp, 100 + seed, ["oak", "elm"]).play()
    else:
        CaptureHistory(DjangoWriter(), sync, erp, 200 + seed).play()


class FirstSeed(TransactionTestCase):
    def test_erp_follows(self):
        play(0)


class FurtherSeeds(TransactionTestCase):
    def test_erp_follows(self):
        for seed in range(1, 9):
            with self.subTest(seed=seed):
                play(seed)
            call_command("flush", interactive=False)
