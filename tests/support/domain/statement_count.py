"""Reads MariaDB's count of a session's statements."""

from django.db import connection


def statements() -> int:
    with connection.cursor() as cursor:
        cursor.execute("SHOW SESSION STATUS LIKE 'Questions'")
        return int(cursor.fetchone()[1])
