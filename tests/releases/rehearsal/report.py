"""A long transaction that has read every table, as a report or a dump has."""

from contextlib import ExitStack, closing

from tests.support import engine
from tests.support.databases import connect

TABLES = {
    engine.POSTGRESQL: "SELECT format('%I.%I', schemaname, tablename) FROM pg_tables WHERE tableowner = current_user",
    engine.MYSQL: "SHOW TABLES",
}
WAITERS = {
    engine.POSTGRESQL: "SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))",
    engine.MYSQL: "SELECT 1 FROM information_schema.processlist WHERE db = DATABASE() AND state LIKE '%metadata lock'",
}


class Report(ExitStack):
    """Holds the tables of the databases open until the end of its block."""

    def __init__(self, database_urls: list[str]) -> None:
        super().__init__()
        self._cursors = [self.enter_context(closing(connect(url))).cursor() for url in database_urls]
        for cursor in self._cursors:
            cursor.execute("BEGIN")
            cursor.execute(TABLES[engine.chosen_engine()])
            for (table,) in cursor.fetchall():
                cursor.execute(f"SELECT COUNT(*) FROM {table}")

    def blocks_a_statement(self) -> bool:
        for cursor in self._cursors:
            cursor.execute(WAITERS[engine.chosen_engine()])
            if cursor.fetchall():
                return True
        return False
