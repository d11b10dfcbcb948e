"""The project's Celery app."""

from tenant_schemas_celery.app import CeleryApp

app = CeleryApp("hub", include=["hub.tasks"])
app.config_from_object("django.conf:settings", namespace="CELERY")
