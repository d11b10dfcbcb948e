"""The models that django-tenants requires."""

from django.db import models
from django_tenants.models import DomainMixin, TenantMixin


class Client(TenantMixin):
    name = models.TextField()
    reply_to = models.EmailField()


class Domain(DomainMixin):
    pass
