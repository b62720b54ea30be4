"""Delays the periodic work of a process that finds its database empty, until `migrate` has finished.

A process that finds Orbit's tables is never delayed, even if later migrations are missing.
"""

import logging
import math
import time
from enum import Enum, auto
from typing import Final

from django.db import connections
from django.db.migrations.executor import MigrationExecutor

from tasks_app.databases.transactions import DATABASE
from tasks_app.models.nodes import Node

logger = logging.getLogger(__name__)
CHECK_SECONDS: Final = 1.0
NOT_MIGRATED: Final = "the database is not migrated yet: run manage.py migrate"


class _Schema(Enum):
    UNKNOWN = auto()
    MISSING = auto()
    PRESENT = auto()


class FirstStart:
    """Knows whether the first `migrate` is pending. It has no lock, because a race only repeats a check."""

    def __init__(self) -> None:
        self._schema = _Schema.PRESENT  # assumed, unless `watch` is called
        self._checked_at = -math.inf

    def watch(self) -> None:
        """Turns the check on. Without this call, work is never delayed."""
        self._schema = _Schema.UNKNOWN

    def is_pending(self) -> bool:
        """Whether the database was empty and still lacks migrations. Raises the database's errors."""
        if self._schema is _Schema.UNKNOWN:
            has_tables = Node._meta.db_table in connections[DATABASE].introspection.table_names()
            self._schema = _Schema.PRESENT if has_tables else _Schema.MISSING
            if not has_tables:
                logger.warning(NOT_MIGRATED)
        elif self._schema is _Schema.MISSING and time.monotonic() >= self._checked_at + CHECK_SECONDS:
            self._checked_at = time.monotonic()
            if not count_missing_migrations():
                self._schema = _Schema.PRESENT
        return self._schema is _Schema.MISSING

    def holds_work(self) -> bool:
        """Like `is_pending`, but False after an error, so that periodic work reports the outage as usual."""
        try:
            return self.is_pending()
        except Exception as error:  # The caller's thread must survive any error.
            logger.debug("the schema cannot be checked: %s", type(error).__name__)
            return False


def count_missing_migrations() -> int:
    executor = MigrationExecutor(connections[DATABASE])
    return len(executor.migration_plan(executor.loader.graph.leaf_nodes()))


first_start: Final = FirstStart()
