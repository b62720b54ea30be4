"""Rows through which the worker's process and the cases see each other's work."""

from django.db import models


class Note(models.Model):
    subject = models.CharField(max_length=100, db_index=True)
    text = models.CharField(max_length=200)

    def __str__(self):
        return f"{self.subject}: {self.text}"
