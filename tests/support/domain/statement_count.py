"""Counts the statements that a connection has sent to its database server."""

from django.db import connection

from tests.support.database_proxy import DatabaseProxy
from tests.support.postgres_proxy import PostgresProxy


def statements(proxy: DatabaseProxy) -> int:
    """The count includes one statement for each call."""
    if isinstance(proxy, PostgresProxy):
        connection.is_usable()
        return proxy.statements
    with connection.cursor() as cursor:
        cursor.execute("SHOW SESSION STATUS LIKE 'Questions'")
        return int(cursor.fetchone()[1])
