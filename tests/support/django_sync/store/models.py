"""Django cascades the deletion of brands, tags and products. The database cascades that of orders."""

from django.db import models

from tests.support.django_sync.shared.models import Brand


class Tag(models.Model):
    name = models.TextField()


class Product(models.Model):
    name = models.TextField()
    # Django sets only the current tenant's references to NULL.
    brand = models.ForeignKey(Brand, models.SET_NULL, null=True, db_constraint=False)
    tags = models.ManyToManyField(Tag, related_name="products")


class Order(models.Model):
    status = models.TextField()


class Line(models.Model):
    order = models.ForeignKey(Order, models.DB_CASCADE, related_name="lines")
    product = models.ForeignKey(Product, models.DO_NOTHING, null=True, db_constraint=False)
    quantity = models.IntegerField()


class Payment(models.Model):
    order = models.ForeignKey(Order, models.DB_CASCADE)
    cents = models.IntegerField()
