"""The table that the tasks of the sustained workload update."""

from django.db import models


class Account(models.Model):
    balance: models.BigIntegerField[int, int] = models.BigIntegerField()
    objects: models.Manager[Account] = models.Manager()
