"""Defines the table in which the nodes of `OPTIONS["NODE"]` publish their addresses."""

from __future__ import annotations

from datetime import datetime

from django.db import models


class NodeAddress(models.Model):
    """A running node. Its `manage.py orbit` process refreshes the row, and deletes it when it stops."""

    namespace: models.Field[str, str] = models.CharField(max_length=129, help_text="application/namespace")
    machine: models.Field[str, str] = models.CharField(max_length=255, help_text="the host name")
    url: models.Field[str, str] = models.CharField(max_length=300, help_text="the node's base URL")
    seen_at: models.Field[datetime, datetime] = models.DateTimeField(help_text="the last heartbeat")

    objects: models.Manager[NodeAddress] = models.Manager()

    class Meta:
        verbose_name_plural = "node addresses"

    def __str__(self) -> str:
        return f"{self.url} on {self.machine}"
