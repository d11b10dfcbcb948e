"""A table that every tenant reads, and the models that django-tenants requires."""

from django.apps import apps
from django.db import models


class Brand(models.Model):
    name = models.TextField()


if apps.is_installed("django_tenants"):
    from django_tenants.models import DomainMixin, TenantMixin

    class Client(TenantMixin):
        pass

    class Domain(DomainMixin):
        pass
