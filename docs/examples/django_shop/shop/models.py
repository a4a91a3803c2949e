"""Items are in the database "stock", and orders in "default"."""

from django.db import models


class Item(models.Model):
    name = models.CharField(max_length=40, primary_key=True)
    amount = models.PositiveIntegerField()


class Order(models.Model):
    item = models.CharField(max_length=40)
    charge = models.CharField(max_length=40)
