"""The Django project's settings. ``STORE_PROJECT`` is ``plain``, ``tenants`` or ``sqlite``."""

import os
from urllib.parse import urlsplit

_PROJECT, _URL = os.environ["STORE_PROJECT"], urlsplit(os.environ["STORE_DATABASE_URL"])
_SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
_POSTGRESQL = {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": _URL.path[1:],
    "USER": _URL.username,
    "PASSWORD": _URL.password,
    "HOST": _URL.hostname,
    "PORT": _URL.port,
}
_SHARED_APPS = ["django.contrib.contenttypes", "outbox_mail.django", f"{__package__}.shared"]

INSTALLED_APPS = [*_SHARED_APPS, f"{__package__}.store"]
MIGRATION_MODULES = {"shared": "shared_migrations", "store": "store_migrations"}

match _PROJECT:
    case "plain":
        INSTALLED_APPS += [f"{__package__}.library", __package__]
        MIGRATION_MODULES |= {"django_sync": "django_sync_migrations", "library": "library_migrations"}
        DATABASES = {"default": _POSTGRESQL, "replica": _SQLITE}
    case "tenants":
        INSTALLED_APPS.insert(0, "django_tenants")
        SHARED_APPS = ["django_tenants", *_SHARED_APPS]
        TENANT_APPS = [f"{__package__}.store"]
        TENANT_MODEL = "shared.Client"
        TENANT_DOMAIN_MODEL = "shared.Domain"
        DATABASES = {"default": _POSTGRESQL | {"ENGINE": "django_tenants.postgresql_backend"}}
        DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
        OUTBOX_MAIL_CURRENT_ACCOUNT = "outbox_mail.django.tenants.get_current_account"
    case "sqlite":
        DATABASES = {"default": _SQLITE}
