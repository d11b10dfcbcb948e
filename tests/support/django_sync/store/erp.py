"""The store's Sync and its ERP, and the writer for random histories."""

from contextlib import contextmanager, nullcontext

from django.apps import apps
from django.db import connection, transaction

from outbox_mail.sync import Sync
from tests.support.capture_history import build_kinds
from tests.support.django_sync.shared.models import Brand
from tests.support.django_sync.store.models import Line, Order, Payment, Product, Tag
from tests.support.memory_erp import MemoryErp

schema_context = None
if apps.is_installed("django_tenants"):
    from django_tenants.utils import schema_context

_MODELS = {each.__name__.lower(): each for each in (Brand, Tag, Product, Order, Line, Payment)}


def build_sync(api):
    return Sync("erp", api, build_kinds(Product, Tag, Order, Payment), account_context=schema_context)


erp = MemoryErp("")
sync = build_sync(erp.api)


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall() if cursor.description else []


class DjangoWriter:
    execute = staticmethod(execute)

    @contextmanager
    def begin(self, account, *, commits):
        with schema_context(account) if account else nullcontext(), transaction.atomic():
            yield
            transaction.set_rollback(not commits)

    def save(self, model, id_, fields):
        _MODELS[model](id=id_, **fields).save()

    def delete(self, model, id_):
        _MODELS[model].objects.get(id=id_).delete()

    def set_members(self, model, id_, member, ids):
        getattr(_MODELS[model].objects.get(id=id_), f"{member}s").set(ids)

    def update_all(self, model, ids, fields):
        _MODELS[model].objects.filter(id__in=ids).update(**fields)

    def delete_all(self, model, ids):
        _MODELS[model].objects.filter(id__in=ids).delete()

    def upsert(self, model, ids, fields):
        rows = [_MODELS[model](id=id_, **fields) for id_ in ids]
        _MODELS[model].objects.bulk_create(rows, update_conflicts=True, unique_fields=["id"], update_fields=fields)
