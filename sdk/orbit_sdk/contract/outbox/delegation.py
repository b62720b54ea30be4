"""The messages with which a project lets its embedded server send its outbox.

For each *term* of that service, the project passes a new socket to the server, and sends `Source` as a line of JSON.
From then on, the server asks and the project answers, one line each. So the project's checks and lease stay tied to
the thread that sends, and either side notices if the other hangs. A term ends when one of them closes the socket.
"""

from typing import Final

from msgspec import Struct, json

SILENT_SECONDS_MAX: Final = 5.0  # for a question or an answer; a server asks about once a second


class Source(Struct):
    """Where the outbox is. The server reaches it with the login of its own database."""

    database: str
    destination: str
    table: str  # the quoted name of the entries' table, with its schema or database
    search_path: str | None  # on PostgreSQL
    time_zone: str | None  # of the stored times, on MariaDB and MySQL
    address: bytes  # of the socket for wake-ups
    channel: str | None  # for notifications, if the project sends them


class LeaseState(Struct):
    is_held: bool = False
    is_standby: bool = False
    is_shared: bool = False
    is_on_this_machine: bool = False
    seconds_until_due: float = 0.0


class Check(Struct, tag=True):
    """The project answers null if its database is no copy, and otherwise ends the term."""


class Refresh(Struct, tag=True):
    """Refreshes the relay's lease, and is answered with a `LeaseState`."""

    at_once: bool
    has_sent: bool


class AddAliases(Struct, tag=True):
    """Is answered by `Orbit.with_aliases`."""

    request: str


class Log(Struct, tag=True):
    level: int
    text: str


class Failure(Struct, tag=True):
    """The server's last message, if it cannot go on."""

    text: str


Question = Check | Refresh | AddAliases | Log | Failure


def line_of(message: object) -> bytes:
    return json.encode(message) + b"\n"
