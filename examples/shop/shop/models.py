"""Orders and customers."""

from django.db import models


class Order(models.Model):
    """An order. `payment` is PENDING until the outcome of the charge is known."""

    email = models.EmailField()
    total = models.PositiveIntegerField()
    payment = models.CharField(max_length=8, default="PENDING")
    receipt = models.TextField(blank=True)
    invoice = models.TextField(blank=True)


class Customer(models.Model):
    """A customer earns loyalty points with each paid order."""

    email = models.EmailField(unique=True)
    points = models.PositiveIntegerField(default=0)
