"""The models of a shop."""

from django.db import models


class VisibleManager(models.Manager):
    def get_queryset(self):
        return super().get_queryset().exclude(name="Hidden")


class Customer(models.Model):
    name = models.TextField(default="Ada")
    logins = models.IntegerField(default=0)
    objects = VisibleManager()


class VipCustomer(Customer):
    class Meta:
        proxy = True


class Company(Customer):
    tax_code = models.TextField(default="")


class Order(models.Model):
    customer = models.ForeignKey(Customer, models.CASCADE, null=True)
    status = models.TextField(default="open")
    watchers = models.ManyToManyField(Customer, related_name="watched_orders")


class Line(models.Model):
    order = models.ForeignKey(Order, models.CASCADE, related_name="lines")
    quantity = models.IntegerField()


class Address(models.Model):
    order = models.OneToOneField(Order, models.CASCADE, related_name="address")
    city = models.TextField()
