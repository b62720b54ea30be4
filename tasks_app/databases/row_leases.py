"""Lets one process at a time do a job, such as retention, by a lease in the job's own row."""

from django.db.models import Model

from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.instants import US_PER_SECOND, from_datetime


class RowLease[M: Model]:
    """The lease in one row, which is inserted as `blank` if it is missing. `end_column` has the lease's end.

    A write succeeds only if that column and the `guards` columns are as this object last saw them. So of several
    processes that find the lease free, only one takes it, and a process that has lost it stores nothing.
    """

    def __init__(self, blank: M, end_column: str, *guards: str) -> None:
        self._rows = type(blank)._default_manager.filter(pk=blank.pk)
        row = self._rows.first()
        if row is None:
            run_idempotent_transaction(lambda tx: self._rows.bulk_create([blank], ignore_conflicts=True))
            row = self._rows.get()
        self.row: M = row  # as it was read
        self.ends_at = from_datetime(getattr(row, end_column))
        self._end_column = end_column
        self._guards = {name: getattr(row, name) for name in guards}

    def hold(self, seconds: float, **columns: object) -> bool:
        """Makes the lease end in `seconds`, and writes `columns`. Returns False if another process wrote first."""

        def write(tx: Tx) -> int | None:
            ends_at = tx.now_us + int(seconds * US_PER_SECOND)
            unchanged = self._rows.filter(**{self._end_column: self.ends_at}, **self._guards)
            return ends_at if unchanged.update(**{self._end_column: ends_at}, **columns) else None

        ends_at = run_idempotent_transaction(write)
        if ends_at is None:
            return False
        self.ends_at = ends_at
        self._guards = {name: columns.get(name, value) for name, value in self._guards.items()}
        return True
