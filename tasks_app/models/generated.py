"""Columns that the database computes, in SQL that every engine understands."""

from typing import Any

from django.db.models import Field, Func, GeneratedField

from tasks_app.limits import AGED_STEP_SECONDS
from tasks_app.states import Lane


class ColumnSql(Func):
    arity = 0

    def __init__(self, sql: str, *, output_field: Field[Any, Any]) -> None:
        super().__init__(output_field=output_field)
        self.sql_text = sql

    def deconstruct(self) -> Any:
        return ("tasks_app.models.generated.ColumnSql", (self.sql_text,), {"output_field": self.output_field})

    def as_sql(self, *args: Any, **extra: Any) -> tuple[str, tuple[str | int, ...]]:
        # The text is not escaped. It must not contain %, which some engines would read as a placeholder in DDL.
        return self.sql_text, ()


def computed(sql: str, *, output_field: Field[Any, Any], db_comment: str) -> GeneratedField:
    return GeneratedField(
        expression=ColumnSql(sql, output_field=output_field),
        output_field=output_field,
        db_persist=True,
        db_comment=db_comment,
    )


# Tasks are claimed in the order of `tier`, and then of this time. One expression serves both priority policies:
# - Under AGED, `tier` is 0, so each priority level moves a task 30 s ahead.
# - Under STRICT, `tier` is the negated priority and decides the order. `priority + tier` is then 0, so nothing moves.
DISPATCH_AT = f"available_at - (priority + tier) * {AGED_STEP_SECONDS * 1_000_000}"

# When a sweep must next process the row: at the task's deadline, or when its delay, yield or lease ends. One narrow
# index then finds all due work.
WAKE_AT = (
    "CASE"
    " WHEN state = 'SCHEDULED' THEN (CASE WHEN deadline_at < available_at THEN deadline_at ELSE available_at END)"
    f" WHEN state = 'READY' AND lane = {Lane.YIELDED.value}"
    " THEN (CASE WHEN deadline_at < visible_at THEN deadline_at ELSE visible_at END)"
    " WHEN state = 'READY' THEN deadline_at"
    " WHEN state = 'RESERVED' THEN (CASE WHEN deadline_at < lease_until THEN deadline_at ELSE lease_until END)"
    " WHEN state = 'RUNNING' THEN lease_until"
    " END"
)

# Marks the tasks that need an operator: UNKNOWN ones, and dead letters (failed, and neither replayed nor dismissed).
# NULL for all other tasks, so that the index stays small.
ATTENTION = (
    "CASE WHEN state = 'UNKNOWN' THEN 'UNKNOWN'"
    " WHEN state = 'FAILED' AND replayed_as IS NULL AND dismissed_at IS NULL THEN 'DEAD' END"
)
