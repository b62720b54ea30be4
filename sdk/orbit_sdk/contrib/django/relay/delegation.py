"""Lets the embedded server send the outbox, which saves an HTTP request and a commit (`contract/outbox/delegation.py`).

This process keeps what needs the project's code or keys: the lease, the check for a copy, the former names of tasks,
pruning and the log. Whenever the server cannot send, this process's own relay does, and the server gets another term
after RETRY_SECONDS.
"""

import logging
import math
import select
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from django.conf import settings
from django.db.backends.base.base import BaseDatabaseWrapper
from msgspec import json

from orbit_sdk.contract.outbox.delegation import SILENT_SECONDS_MAX, Failure, Question, Source, line_of
from orbit_sdk.contract.outbox.statements import ENTRY_TABLE
from orbit_sdk.contrib.django.outbox.wakeups import address_of, channel_of, uses_notifications

_log = logging.getLogger("orbit_sdk.outbox")
RETRY_SECONDS = 10.0


class Delegation:
    """`connect` returns a new socket to the server, or None while that is not running."""

    def __init__(self, connect: Callable[[], socket.socket | None]) -> None:
        self._connect = connect
        self._retry_at = -math.inf

    def begin_term(self, database: BaseDatabaseWrapper, destination: str) -> Term | None:
        if time.monotonic() < self._retry_at:
            return None
        self._retry_at = time.monotonic() + RETRY_SECONDS
        source = _source_of(database, destination)
        if source is None:
            return None
        link = self._connect()
        return None if link is None else Term(link, source)

    def close(self) -> None:
        """Call it when a term has ended."""
        self._retry_at = time.monotonic() + RETRY_SECONDS


class Term:
    def __init__(self, link: socket.socket, source: Source) -> None:
        link.settimeout(SILENT_SECONDS_MAX)
        self._link = link
        self._lines = link.makefile("rb")
        self.answer(source)

    def questions(self, stop: socket.socket | None, while_idle: Callable[[], bool]) -> Iterator[Question]:
        """Yield the server's questions until the term ends, or `stop` is readable. Answer each before the next.

        `while_idle` runs between two questions, and repeatedly for as long as it returns True.
        """
        sources = [self._link] if stop is None else [self._link, stop]
        asked_at = time.monotonic()
        while True:
            seconds = 0.0 if while_idle() else max(0.0, asked_at + SILENT_SECONDS_MAX - time.monotonic())
            readable, _, _ = select.select(sources, [], [], seconds)
            if stop in readable:
                return
            if readable:
                question = self._read()
                if question is None:
                    return
                yield question
                asked_at = time.monotonic()
            elif time.monotonic() >= asked_at + SILENT_SECONDS_MAX:
                _log_handover(f"it has been silent for {SILENT_SECONDS_MAX:g} s")
                return

    def _read(self) -> Question | None:
        try:
            line = self._lines.readline()
        except OSError as error:
            _log_handover(str(error))
            return None
        if not line.endswith(b"\n"):  # The server has exited, which its supervisor logs.
            return None
        question: Question = json.decode(line, type=Question)
        if isinstance(question, Failure):
            _log_handover(question.text)
            return None
        return question

    def answer(self, value: object) -> None:
        with suppress(OSError):  # The server has left, which the next read shows.
            self._link.sendall(line_of(value))

    def close(self) -> None:
        with suppress(OSError):  # macOS raises it if the server has closed its end.
            self._link.shutdown(socket.SHUT_RDWR)  # A forked process may have the socket too.
        self._lines.close()
        self._link.close()


def _log_handover(reason: str) -> None:
    _log.warning("This process sends the outbox for now, because its Orbit node cannot: %s", reason)


def _source_of(database: BaseDatabaseWrapper, destination: str) -> Source | None:
    """Describe the outbox, or return None if only this process can find it, or interpret its times."""
    name, search_path, time_zone = str(database.settings_dict["NAME"]), None, None
    quote = database.ops.quote_name
    if database.vendor == "postgresql":
        with database.cursor() as cursor:
            cursor.execute(
                "SELECT relnamespace::regnamespace::text, array_to_string(ARRAY("
                "SELECT quote_ident(name) FROM unnest(current_schemas(false)) name), ', ')"
                " FROM pg_class WHERE oid = %s::regclass",
                [ENTRY_TABLE],
            )
            container, search_path = cursor.fetchone()
    else:
        container = "`" + name.replace("`", "``") + "`"
        time_zone = database.timezone_name if settings.USE_TZ else settings.TIME_ZONE
        if not time_zone or not _is_in_database(database, name):
            return None
    return Source(
        database=name,
        destination=destination,
        table=f"{container}.{quote(ENTRY_TABLE)}",
        search_path=search_path,
        time_zone=time_zone,
        address=address_of(database.settings_dict, destination),
        channel=channel_of(destination) if uses_notifications(database) else None,
    )


def _is_in_database(database: BaseDatabaseWrapper, name: str) -> bool:
    """On MariaDB and MySQL, OPTIONS can select another database than NAME, whose outbox is then not this project's."""
    with database.cursor() as cursor:
        cursor.execute("SELECT DATABASE()")
        (current,) = cursor.fetchone()
    return str(current).lower() == name.lower()  # A server may convert names to lower case.
