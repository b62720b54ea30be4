"""Task counts of queues and applications, split over several rows so that processes do not wait for one lock.

See docs/internals/decisions/transactions.md.
"""

from typing import Any

from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models.expressions import Col

from tasks_app.fields import AsciiField, Reference


class CountPart(models.Model):
    """One process's changes to the counts of a queue and its application, which their rows do not show yet."""

    part_ref = models.BigAutoField(primary_key=True, db_comment="surrogate key")
    queue = Reference("tasks_app.Queue", db_comment="the queue whose tasks are counted")
    application = Reference("tasks_app.Application", db_comment="the application that owns the queue", db_index=True)
    writer = AsciiField(
        max_length=32, db_comment="the incarnation of the node that writes it; empty for other processes"
    )
    unfinished = models.BigIntegerField(default=0, db_comment="change in unfinished tasks; may be negative")
    running = models.BigIntegerField(default=0, db_comment="change in reserved and running tasks; may be negative")

    class Meta:
        db_table = "orbit_count_part"
        default_permissions = ()
        constraints = [models.UniqueConstraint(fields=["queue", "writer"], name="count_part_unique")]

    def __str__(self) -> str:
        return f"{self.queue_id} {self.writer}"


def count_sql(connection: BaseDatabaseWrapper, alias: str, key: str, column: str) -> str:
    parts = f"SELECT COALESCE(SUM(part.{column}), 0) FROM orbit_count_part part WHERE part.{key} = {alias}.{key}"
    return f"CAST({alias}.{column} + ({parts}) AS {models.BigIntegerField().cast_db_type(connection)})"


class CountField(models.BigIntegerField):
    """A count that includes its parts wherever a query reads it. Never write it back, or they would be added twice."""

    def get_col(self, alias: str | None, output_field: Any = None) -> Col:
        if alias is None:  # Django is compiling a constraint, which can read only its own row.
            return super().get_col(alias, output_field)  # type: ignore[arg-type]
        return _WholeCount(alias, self, output_field)

    def deconstruct(self) -> Any:
        name, _, args, kwargs = super().deconstruct()
        # Migrations see a plain field, because early ones run before the table of parts exists.
        return name, "django.db.models.BigIntegerField", args, kwargs


class _WholeCount(Col):
    def as_sql(self, compiler: Any, connection: BaseDatabaseWrapper) -> Any:
        column, params = super().as_sql(compiler, connection)
        alias, _, name = column.rpartition(".")
        return count_sql(connection, alias, self.target.model._meta.pk.attname, name), params
