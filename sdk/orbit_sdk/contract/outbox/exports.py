"""The file in which a project hands its outbox to the server's `orbit_recover`: one JSON object for each line."""

import json
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from typing import NamedTuple, TextIO

from .identity import read_identity
from .key_rotation import counts_from_acceptance
from .rows import Position
from .table import OutboxTable

PAGE_ENTRIES = 500
_FIRST_LINE = '{"format": "orbit outbox 1"}'
_LAST_LINE = '{"complete": true}'


class ExportedEntry(NamedTuple):
    key: str
    request: str
    task_id: str  # empty while the entry is pending
    enqueued_at: str  # RFC 3339
    from_acceptance: bool = False  # whether its delay and deadline count from Orbit's acceptance, instead of the call
    position: Position | None = None  # decides between debounced calls; an export of 1.10.0 has none


def entries_to_export(table: OutboxTable) -> Iterator[ExportedEntry]:
    quote = table.connection.ops.quote_name
    outbox = read_identity(table.connection, table.destination, may_store=False).outbox_id
    columns = f"id, {quote('key')}, request, task_id, created_at, fairness_hash, COALESCE({quote('position')}, id)"
    condition = "id > %s AND destination = %s AND (state = 'SENT' OR state = 'PENDING' AND canceled_at IS NULL)"
    statement = f"SELECT {columns} FROM {table.by_index('PRIMARY')} WHERE {condition} ORDER BY id LIMIT {PAGE_ENTRIES}"
    last_id = 0
    while rows := table.execute(statement, last_id, table.destination):
        for _, key, request, task_id, created_at, fairness_hash, number in rows:
            position = Position(outbox, number, table.microseconds(created_at))
            enqueued_at = (datetime.fromtimestamp(0, UTC) + timedelta(microseconds=position.written_at)).isoformat()
            yield ExportedEntry(key, request, task_id, enqueued_at, counts_from_acceptance(fairness_hash), position)
        last_id = rows[-1][0]


def write_export(file: TextIO, entries: Iterable[ExportedEntry]) -> None:
    file.write(_FIRST_LINE + "\n")
    file.writelines(json.dumps(entry._asdict()) + "\n" for entry in entries)
    file.write(_LAST_LINE + "\n")


def read_export(file: TextIO) -> Iterator[ExportedEntry]:
    """Yield the entries. An invalid or incomplete file raises ValueError, at the latest after the last entry."""
    if file.readline().strip() != _FIRST_LINE:
        raise ValueError("the file was not written by `manage.py orbit_recover --export`")
    lines = ((number, line.strip()) for number, line in enumerate(file, start=2) if line.strip())
    # The last line is never parsed as an entry, because it may have been cut.
    number, line = next(lines, (0, ""))
    for following in lines:
        yield _entry_of(number, line)
        number, line = following
    if line != _LAST_LINE:
        raise ValueError("the file is incomplete")


def _entry_of(number: int, line: str) -> ExportedEntry:
    match members := json.loads(line):
        case {"key": str(key), "request": str(request), "task_id": str(task_id), "enqueued_at": str(enqueued_at)}:
            entry = ExportedEntry(key, request, task_id, enqueued_at, members.get("from_acceptance") is True)
            match members.get("position"):
                case None:
                    return entry
                case [str(outbox), int(position), int(written_at)]:
                    return entry._replace(position=Position(outbox, position, written_at))
    raise ValueError(f"line {number} is not an outbox entry")
