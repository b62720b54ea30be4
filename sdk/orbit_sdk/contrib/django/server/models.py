"""Defines the tables that record which servers and databases belong to this deployment of the project."""

from datetime import datetime

from django.db import models


class NodeAddress(models.Model):
    """A running server. `seen_at` is in the future if a file serves as the heartbeat instead."""

    namespace: models.Field[str, str] = models.CharField(max_length=129, help_text="application/namespace")
    machine: models.Field[str, str] = models.CharField(max_length=255, help_text="the host name")
    url: models.Field[str, str] = models.CharField(max_length=300, help_text="the node's base URL")
    seen_at: models.Field[datetime, datetime] = models.DateTimeField(help_text="the last heartbeat")

    objects: models.Manager[NodeAddress] = models.Manager()

    class Meta:
        verbose_name_plural = "node addresses"

    def __str__(self) -> str:
        return f"{self.url} on {self.machine}"


class NodeDatabase(models.Model):
    """The Orbit database that holds the tasks of one of the project's namespaces."""

    namespace: models.Field[str, str] = models.CharField(
        max_length=129, primary_key=True, help_text="application/namespace"
    )
    database_id: models.Field[str, str] = models.CharField(max_length=32, help_text="the database in use")
    refused_id: models.Field[str, str] = models.CharField(
        max_length=32, blank=True, help_text="the database that was refused last, and can be confirmed"
    )
    accepts_copy: models.Field[bool, bool] = models.BooleanField(
        default=False, db_default=False, help_text="set from a confirmation until the next node has started"
    )

    objects: models.Manager[NodeDatabase] = models.Manager()

    def __str__(self) -> str:
        return f"{self.namespace} in {self.database_id}"


class ProjectDatabase(models.Model):
    """A single row with a fingerprint, which distinguishes a clone of the project's database from the original."""

    id: models.Field[int, int] = models.SmallIntegerField(primary_key=True, help_text="always 1")
    fingerprint: models.Field[str, str] = models.TextField(help_text="JSON: where the database has been used")

    objects: models.Manager[ProjectDatabase] = models.Manager()

    def __str__(self) -> str:
        return "the fingerprint of the project's database"
