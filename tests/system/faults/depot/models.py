from django.db import models


class Job(models.Model):
    """Written in the transaction that sends the task or canvas with this name."""

    name = models.CharField(max_length=64, unique=True)
