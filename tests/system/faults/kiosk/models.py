"""An order commits together with its task's outbox entry, so the orders say which tasks must exist."""

from django.db import models


class Order(models.Model):
    number = models.IntegerField(primary_key=True)
    kind = models.CharField(max_length=16)
