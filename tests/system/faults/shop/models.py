from django.db import models


class Order(models.Model):
    """Written in the same transaction as the enqueue that has this label."""

    label = models.CharField(max_length=64, unique=True)
