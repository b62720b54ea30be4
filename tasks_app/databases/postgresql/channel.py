"""Lets Orbit's servers notify each other of new events, with PostgreSQL's LISTEN and NOTIFY."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from tasks_app.contract import notifications
from tasks_app.databases.backend import Channel
from tasks_app.instants import US_PER_SECOND

if TYPE_CHECKING:
    from tasks_app.databases.postgresql.base import DatabaseWrapper

CHANNEL: Final = "orbit_events"
SESSION_NAME: Final = "orbit listener "  # followed by the node's incarnation


class PostgreSQLChannel(Channel):
    """A listener's `application_name` shows its incarnation to other servers, and names the channel of its echo."""

    def __init__(self, connection: DatabaseWrapper) -> None:
        self._connection = connection

    def notify(self, payload: str) -> None:
        connection = self._connection
        if notifications.is_idle(connection.connection):
            with connection.wrap_database_errors, connection.round_trip():
                notifications.notify(connection.connection, CHANNEL, payload)

    @contextmanager
    def listening(self, incarnation: str) -> Iterator[notifications.Subscription | None]:
        connection = self._connection
        with connection.borrowed(), connection.wrap_database_errors:
            try:
                with connection.round_trip():
                    subscription = notifications.subscribe(connection.connection, CHANNEL)
                if subscription is not None:
                    # `_count` bypasses Django's cursor, which would set the role for each statement.
                    connection.assume_role_for_session()
                    name = SESSION_NAME + incarnation
                    self._count(f"LISTEN \"{name}\"; SELECT set_config('application_name', %s, false)", name)
                yield subscription
            finally:
                connection.close()  # Otherwise the pool would lend a session that listens.

    def echo_if_all_listen(self, payload: str, *, silence_seconds: int) -> int:
        # The query notifies once per listener, so that its row count is their number. Only one echo arrives, because
        # PostgreSQL merges a transaction's equal notifications.
        sql = (
            "WITH listeners AS (SELECT application_name FROM pg_stat_activity"
            " WHERE datname = current_database() AND starts_with(application_name, %s))"
            " SELECT pg_notify(current_setting('application_name'), %s) FROM listeners"
            " WHERE NOT EXISTS (SELECT FROM orbit_node"
            f" WHERE state <> 'STOPPED' AND heartbeat_at >= {self._connection.dialect.now_us_sql} - %s"
            " AND concat(%s, incarnation) NOT IN (SELECT application_name FROM listeners))"
        )
        return self._count(sql, SESSION_NAME, payload, silence_seconds * US_PER_SECOND, SESSION_NAME)

    def _count(self, sql: str, *params: object) -> int:
        """Counts the rows of `sql`. Django's cursor would replace a lost session with one that does not listen."""
        connection = self._connection
        with connection.wrap_database_errors, connection.round_trip(), connection.connection.cursor() as cursor:
            cursor.execute(sql, params)
            return int(cursor.rowcount)
