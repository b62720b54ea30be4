"""Hides the differences between psycopg 3 and psycopg2. Orbit uses the one that Django picks."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from django.db.backends.postgresql.base import DatabaseWrapper

# The two drivers share no types, and either of them may be missing.
type Connection = Any
type Cursor = Any
driver: Final[Any] = vars(DatabaseWrapper)["Database"]

IS_PSYCOPG2: Final[bool] = driver.__name__ == "psycopg2"

# libpq's transaction statuses.
IDLE: Final = 0
FAILED: Final = 3  # in a transaction in which a statement has failed


def transaction_status(connection: Connection) -> int:
    return int((connection.info if IS_PSYCOPG2 else connection.pgconn).transaction_status)


def return_bytes(connection: Connection) -> None:
    """Makes binary columns arrive as bytes. psycopg2's memoryviews do not compare equal to bytes."""
    if not IS_PSYCOPG2:
        return

    def load(text: str | None, cursor: Cursor) -> bytes | None:
        return None if text is None else bytes(driver.BINARY(text, cursor))

    driver.extensions.register_type(driver.extensions.new_type(driver.BINARY.values, "BYTES", load), connection)


@contextmanager
def collected_warnings(connection: Connection) -> Iterator[list[str]]:
    """Yields a list that receives the notices that the server sends during the block."""
    if IS_PSYCOPG2:
        connection.notices.clear()
        yield connection.notices
        return
    messages: list[str] = []

    def collect(diagnostic: Any) -> None:
        messages.append(diagnostic.message_primary)

    connection.add_notice_handler(collect)
    try:
        yield messages
    finally:
        connection.remove_notice_handler(collect)
