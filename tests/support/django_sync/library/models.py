"""Models with text and UUID keys, and with self-referential, generic and inherited relations."""

from django.contrib.contenttypes.fields import GenericForeignKey, GenericRelation
from django.contrib.contenttypes.models import ContentType
from django.db import models
from django.db.models.functions import UUID4

from tests.support.django_sync.models import Company, VipCustomer


class Folder(models.Model):
    path = models.TextField(primary_key=True)
    name = models.TextField()
    parent = models.ForeignKey("self", models.SET_NULL, null=True, related_name="folders")

    class Meta:
        db_table = "Library's Folders"


class Note(models.Model):
    content_type = models.ForeignKey(ContentType, models.CASCADE)
    object_id = models.TextField()
    subject = GenericForeignKey()
    text = models.TextField()


class Contract(models.Model):
    id = models.UUIDField(primary_key=True, db_default=UUID4())
    company = models.ForeignKey(Company, models.CASCADE, related_name="contracts")
    witness = models.ForeignKey(VipCustomer, models.CASCADE, related_name="+")
    notes = GenericRelation(Note)
