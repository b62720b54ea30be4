"""Keeps a process from working on a database that has a later release's barrier (see `contract/barriers.py`)."""

import math
import time
from typing import Final

from django.db import connections
from django.db.migrations.recorder import MigrationRecorder

from tasks_app.contract import barriers
from tasks_app.databases import transactions
from tasks_app.databases.transactions import DATABASE
from tasks_app.runtime import readiness


class SchemaGuard:
    """A server can meet a barrier after its start, if it was frozen or cut off while another release migrated."""

    def __init__(self) -> None:
        self._has_table = False
        self._check_at = -math.inf

    def install(self) -> None:
        """Makes every transaction and the readiness check call `require_compatible`. It needs no database yet."""
        if self.require_compatible not in transactions.preconditions:
            transactions.preconditions.insert(0, self.require_compatible)  # The others read tables of this release.
            readiness.register("schema", self.require_compatible)

    def require_compatible(self) -> None:
        """Raises DatabaseHeld if the database must not be used. A success is remembered for `CHECK_SECONDS`."""
        now = time.monotonic()
        if now < self._check_at:
            return
        connection = connections[DATABASE]
        self._has_table = self._has_table or MigrationRecorder(connection).has_table()
        if self._has_table and (reason := barriers.refusal(connection)):
            raise readiness.DatabaseHeld(reason)
        self._check_at = now + barriers.CHECK_SECONDS


schema_guard: Final = SchemaGuard()
