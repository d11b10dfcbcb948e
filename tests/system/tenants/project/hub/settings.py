"""The settings of a django-tenants project that sends no email yet."""

import os
from urllib.parse import urlsplit

_database = urlsplit(os.environ["HUB_DATABASE_URL"])

SECRET_KEY = "not secret"
ROOT_URLCONF = "hub.urls"
USE_TZ = True
ALLOWED_HOSTS = ["*"]
ADMINS = [("Ops", "ops@hub.example")]
SERVER_EMAIL = "errors@hub.example"
TENANT_APPS = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "sessions", "messages")]
SHARED_APPS = ["django_tenants", "tenants", *TENANT_APPS]
INSTALLED_APPS = SHARED_APPS
TENANT_MODEL = "tenants.Client"
TENANT_DOMAIN_MODEL = "tenants.Domain"
# The public schema has no tenant, so a job that was scheduled for that tenant would never run.
SHOW_PUBLIC_IF_NO_TENANT_FOUND = True
MIDDLEWARE = [
    "django_tenants.middleware.main.TenantMainMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]
DATABASES = {
    "default": {
        "ENGINE": "django_tenants.postgresql_backend",
        "NAME": _database.path[1:],
        "USER": _database.username,
        "PASSWORD": _database.password,
        "HOST": _database.hostname,
        "PORT": _database.port,
        "ATOMIC_REQUESTS": True,
    }
}
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
CELERY_BROKER_URL = os.environ["HUB_BROKER_URL"]
CELERY_BEAT_SCHEDULE = {"count": {"task": "hub.tasks.count_leases", "schedule": 1}}
