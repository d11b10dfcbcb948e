"""Runs cases in a Django project: ``python -m tests.support.django_sync.runner URL FOLDER KIND ARGUMENT...``.

KIND is ``plain``, ``tenants`` or ``sqlite``. The arguments are those of ``manage.py test``, which creates a database of
its own beside that of the URL. The migrations are written to FOLDER.
"""

import sys
from pathlib import Path
from urllib.parse import urlsplit

import django
from django.conf import settings
from django.core.management import call_command

URL, FOLDER, KIND, *ARGUMENTS = sys.argv[1:]
PACKAGE, PARTS = "tests.support.django_sync", urlsplit(URL)
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
POSTGRESQL = {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": PARTS.path[1:],
    "USER": PARTS.username,
    "PASSWORD": PARTS.password,
    "HOST": PARTS.hostname,
    "PORT": PARTS.port,
}
SHARED_APPS = ["django.contrib.contenttypes", "outbox_mail.django", f"{PACKAGE}.shared"]
SETTINGS = {
    "plain": {
        "INSTALLED_APPS": [*SHARED_APPS, f"{PACKAGE}.store", f"{PACKAGE}.library", PACKAGE],
        "DATABASES": {"default": POSTGRESQL, "replica": SQLITE},
    },
    "tenants": {
        "INSTALLED_APPS": ["django_tenants", *SHARED_APPS, f"{PACKAGE}.store"],
        "SHARED_APPS": ["django_tenants", *SHARED_APPS],
        "TENANT_APPS": [f"{PACKAGE}.store"],
        "TENANT_MODEL": "shared.Client",
        "TENANT_DOMAIN_MODEL": "shared.Domain",
        "DATABASES": {"default": POSTGRESQL | {"ENGINE": "django_tenants.postgresql_backend"}},
        "DATABASE_ROUTERS": ["django_tenants.routers.TenantSyncRouter"],
        "OUTBOX_MAIL_CURRENT_ACCOUNT": "outbox_mail.django.tenants.get_current_account",
    },
    "sqlite": {"INSTALLED_APPS": [*SHARED_APPS, f"{PACKAGE}.store"], "DATABASES": {"default": SQLITE}},
}[KIND]
LABELS = ["shared", "store", *(["django_sync", "library"] if KIND == "plain" else [])]

sys.path.append(FOLDER)
for label in LABELS:
    Path(FOLDER, f"{label}_migrations").mkdir()
    Path(FOLDER, f"{label}_migrations", "__init__.py").touch()
settings.configure(MIGRATION_MODULES={label: f"{label}_migrations" for label in LABELS}, **SETTINGS)
django.setup()
call_command("makemigrations", *LABELS, verbosity=0)
call_command("test", "--noinput", *ARGUMENTS)
