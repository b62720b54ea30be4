"""Each effect of a task is a row, so a repeated effect is a duplicate."""

from django.db import models


class Effect(models.Model):
    name = models.TextField()

    def __str__(self):
        return self.name
