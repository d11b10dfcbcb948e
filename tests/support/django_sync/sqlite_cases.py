"""On SQLite, a watched model is migrated and saved like any other."""

from django.db import connection
from django.test import TestCase

from tests.support.django_sync.store.erp import sync
from tests.support.django_sync.store.models import Order


class SqliteCases(TestCase):
    def test_sync_does_nothing(self):
        with self.assertNumQueries(1):
            order = Order.objects.create()
        with sync.receiving(connection, "order", order.pk):
            order.lines.create(quantity=1)

        assert order.lines.count() == 1
