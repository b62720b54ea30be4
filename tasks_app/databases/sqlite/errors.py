"""Interprets SQLite's errors by their messages."""

import re
from collections.abc import Sequence
from functools import cache

from django.apps import apps
from django.db.models import UniqueConstraint

from tasks_app.databases.backend import Errors

_LOCKED = re.compile(r"database (\w+ )?is locked")
_FAILED_CHECK = re.compile(r"CHECK constraint failed: (\w+)")


class SQLiteErrors(Errors):
    rolled_back_codes = ()
    writes_refused_codes = ()

    def code(self, error: Exception) -> None:
        return None

    def is_busy(self, error: Exception) -> bool:
        return _LOCKED.match(str(error)) is not None

    def is_lost(self, error: Exception) -> bool:
        return False

    def constraint(self, error: Exception) -> str | None:
        found = _FAILED_CHECK.fullmatch(str(error))
        return found[1] if found else _unique_constraints_by_message().get(str(error))


@cache
def _unique_constraints_by_message() -> dict[str, str]:
    """Maps the message of each possible unique violation to the constraint's name, which the message lacks."""
    found: dict[str, str] = {}
    for model in apps.get_models():
        table, fields = model._meta.db_table, model._meta.local_fields
        columns = {field.name: field.column for field in fields}
        field_names_by_constraint: list[tuple[str, Sequence[str]]] = [
            ("PRIMARY" if field.primary_key else str(field.column), [field.name]) for field in fields if field.unique
        ]
        for constraint in model._meta.constraints:
            if isinstance(constraint, UniqueConstraint):
                field_names_by_constraint.append((str(constraint.name), constraint.fields))
        for name, field_names in field_names_by_constraint:
            listed = ", ".join(f"{table}.{columns[field_name]}" for field_name in field_names)
            found[f"UNIQUE constraint failed: {listed}"] = name
    return found
