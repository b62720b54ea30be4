"""Checks and maintains a MariaDB or MySQL database."""

from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager
from typing import Final

from django.db import OperationalError, ProgrammingError

from tasks_app.databases.assertions import first_row
from tasks_app.databases.backend import Size, Upkeep
from tasks_app.databases.dialect import Rows
from tasks_app.databases.migration_lock import HOLD_SECONDS_MAX, TABLE, lock_tries
from tasks_app.databases.mysql import checks, statistics
from tasks_app.databases.mysql.errors import NO_SUCH_TABLE
from tasks_app.databases.mysql.storage_engines import tables_without_innodb

BUSY_CODES: Final = (1205, 1213)  # the wait timed out; or several waiters were released at once, and another won


class MySQLUpkeep(Upkeep):
    def faults(self, *, before_migration: bool) -> list[str]:
        faults = checks.setting_faults(self.connection)
        if not before_migration and (tables := tables_without_innodb(self.connection)):
            faults.append(
                f"these tables do not use InnoDB and have no transactions: {', '.join(tables)}."
                " Run manage.py migrate to convert them"
            )
        return faults

    def summary(self) -> str:
        (version,) = first_row(self.connection, "SELECT VERSION()")
        return f"{version}, READ COMMITTED, UTC, strict, durable"

    def probe(self, run: Callable[[str], Rows]) -> None:
        self._close_outdated_session(run)
        try:
            # This UPDATE matches no row, but the server refuses it whenever it would refuse a new task. START
            # TRANSACTION READ WRITE would be no such test: it overrides a read-only session, and never reaches the
            # storage engine.
            run("UPDATE orbit_application SET running = running WHERE application_id = ''")
        except ProgrammingError as error:
            if error.args[0] != NO_SUCH_TABLE:
                raise

    def _close_outdated_session(self, run: Callable[[str], Rows]) -> None:
        """Closes the connection if the server is set to read-only, because that setting affects only new sessions."""
        # MariaDB calls it tx_read_only before 11.1.
        sql = "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('transaction_read_only', 'tx_read_only')"
        variables = run(sql)
        if any(value == "ON" for _, value in variables):
            self.connection.close()

    @contextmanager
    def migration_lock(self, waiting: Callable[[], None]) -> Iterator[None]:
        """Locks a row on a connection of its own, because `GET_LOCK` does not exist on Galera clusters."""
        with closing(self.connection.copy()) as holder:
            with holder.cursor() as cursor:
                cursor.execute(f"CREATE TABLE IF NOT EXISTS {TABLE} (id INT PRIMARY KEY) ENGINE=InnoDB")
                # The holder idles in its transaction while the other connection migrates, so it must not time out. Only
                # MariaDB executes the text in `/*M! … */`.
                cursor.execute(f"SET wait_timeout = {HOLD_SECONDS_MAX} /*M! , idle_transaction_timeout = 0 */")
                # A try fails after a second, so that `waiting` is called soon and its caller can decide not to wait.
                cursor.execute("SET innodb_lock_wait_timeout = 1")
                for _ in lock_tries(waiting):
                    cursor.execute("START TRANSACTION")
                    try:
                        # This waits for another process's insert as a lock would, so the row need never be committed.
                        cursor.execute(f"INSERT IGNORE INTO {TABLE} (id) VALUES (1)")
                        cursor.execute(f"SELECT id FROM {TABLE} WHERE id = 1 FOR UPDATE")
                        break
                    except OperationalError as error:
                        cursor.execute("ROLLBACK")
                        if error.args[0] not in BUSY_CODES:
                            raise
            yield

    def refresh_statistics(self, tables: Collection[str], rows_when_analyzed: dict[tuple[str, str], int]) -> None:
        statistics.refresh(self.connection, tables, rows_when_analyzed)

    def old_snapshots(self, before_us: int) -> dict[str, int]:
        """Reports none, because InnoDB shows transactions only to users with the PROCESS privilege."""
        return {}

    def size(self) -> Size:
        """Returns InnoDB's estimate, which MySQL caches for up to a day."""
        sql = "SELECT SUM(data_length + index_length) FROM information_schema.tables WHERE table_schema = DATABASE()"
        return Size(int(first_row(self.connection, sql)[0]))
