"""The messages between a relay and Orbit: the rows of `POST /v1/outbox:deliver`, and Orbit's answer to each.

The body is `{"outbox": ID, "former_outbox": ID, "sent_at": TIME, "rows": [...]}`, with the IDs of `identity.py`. Times
are microseconds since 1970, by the clock of the project's database. Each row has a `kind`, and these members:

    CALL      key, position, written_at, task; optionally traceparent, from_acceptance, is_followed and cancel: {reason}
    CANCEL    task_id, and the fields of `tree_cancels.CancelRequest`
    SIGNAL    task_id, name, payload
    SCHEDULE  reference, position, written_at, name, deleted, times; optionally task and own_options

`task_id` can be a reference. A call with `cancel` is a tombstone. With `from_acceptance`, its delay and deadline count
from Orbit's acceptance, and not from `written_at`. `position` is the row's order in its outbox. `is_followed` says
that a newer call of its debounce group is pending too.

A SCHEDULE row sets the schedule `name` to submit `task` at `times`, and deletes the schedules named in `deleted`.
`own_options` are the members of `task` that the caller has chosen. Deploys update the others from the task's code.
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple, Self

from .clock import process_now_us

PATH = "/v1/outbox:deliver"
BODY_BYTES_MAX = 512 * 1024
ROW_BYTES = 512  # the room for a row's members beside its task or payload
CANCEL_REFUSED = "CANCEL_REFUSED"  # The tombstone was not permitted, so Orbit may have the task from another relay.
REORDER_US_MAX = 10_000_000  # the most by which a row can have been written after one with a higher position
TIME_US_MAX = 2**53  # in the year 2255
_FINAL_CODES = {
    *("INVALID_ARGUMENT", "PAYLOAD_TOO_LARGE", "NOT_FOUND", "PERMISSION_DENIED"),
    *("FAILED_PRECONDITION", "IDEMPOTENCY_CONFLICT", "ALREADY_EXISTS"),
}
_MEMBER_NAME = re.compile(r'\s*[{,]\s*(?P<name>"\w+")\s*:\s*')
_DECODER = json.JSONDecoder(parse_int=float)  # As an int, a very long number would exceed Python's limit of digits.

TOO_OLD = "TOO_OLD"
UNKNOWN_FIELD = "is not a known field"
# Released servers produce these texts, so they cannot change.
_TOO_OLD_REFUSALS = {"INVALID_ARGUMENT": UNKNOWN_FIELD, "NOT_FOUND": "no such path"}


class Status(StrEnum):
    DONE = "DONE"
    REFUSED = "REFUSED"  # for good
    LATER = "LATER"  # Send it again after a backoff.
    UNANSWERED = "UNANSWERED"  # Orbit has made no decision, or it is not known which.
    WAITING = "WAITING"  # It was not tried, because it must follow a row that is not done.
    DEFERRED = "DEFERRED"  # Send the cancel again after the others of its transaction.
    UNFINISHED = "UNFINISHED"  # Send the cancel again as it is, because its tree is large.


class Answer(NamedTuple):
    status: str
    task_id: str = ""
    code: str = ""
    message: str = ""
    retry_after_ms: int = 0
    queue_is_deleted: bool = False

    @classmethod
    def of_error(cls, code: str, message: str, retry_after_ms: int | None = None) -> Self:
        if is_too_old(code, message):
            return cls(Status.LATER, code=TOO_OLD, message=_upgrade_advice(message))
        if code in _FINAL_CODES:
            return cls(Status.REFUSED, code=code, message=message)
        status = Status.UNANSWERED if code == "UNAVAILABLE" else Status.LATER
        return cls(status, code=code, message=message, retry_after_ms=retry_after_ms or 0)

    @property
    def is_final(self) -> bool:
        return self.status in (Status.DONE, Status.REFUSED)


class Unsendable(Exception):
    """A request has failed because of one of its rows. `answer` is that row's."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.answer = Answer.of_error(code, message)


class Position(NamedTuple):
    outbox: str
    number: int
    written_at: int

    def precedes(self, other: Position | None, *, former_outbox: str | None = None) -> bool:
        """Whether this row was written before the other. A number that is reused after a restore has a later time."""
        if other is None or other.outbox not in (self.outbox, former_outbox):
            return False
        return self.number < other.number and self.written_at <= other.written_at + REORDER_US_MAX


class Sender(NamedTuple):
    """The outbox that a request comes from."""

    outbox_id: str
    former_id: str
    clock_offset_us: int  # how far the clock of its database is ahead of this process's


class Row(NamedTuple):
    """`request` and `payload` are stored JSON, which is sent as it is."""

    members: Mapping[str, object]
    request: str | None = None  # becomes the member `task`
    payload: str | None = None
    entry_id: int | None = None  # of a call

    @property
    def size(self) -> int:
        """The row's approximate length in a request, with 64 bytes for what `body_of` adds."""
        return len((self.request or self.payload or "").encode()) + len(json.dumps(self.members)) + 64


def body_of(sender: Sender, rows: Sequence[Row], queue_id_of: Callable[[str], str]) -> bytes:
    """Return a request's body. The stored JSON is spliced in as text, with each queue's name replaced by its ID."""
    texts = []
    for row in rows:
        text = json.dumps(row.members, separators=(",", ":")).removesuffix("}")
        if row.request is not None:
            queue, start, end = _queue_member(row.request)
            text += f',"task":{row.request[:start]}"queue_id":"{queue_id_of(queue)}"{row.request[end:]}'
        if row.payload is not None:
            text += f',"payload":{row.payload}'
        texts.append(text + "}")
    ids = f'"outbox":"{sender.outbox_id}","former_outbox":"{sender.former_id}"'
    sent_at = process_now_us() + sender.clock_offset_us
    return f'{{{ids},"sent_at":{sent_at},"rows":[{",".join(texts)}]}}'.encode()


def queue_of(request: str) -> str:
    """Return the queue's name or ID. Raises Unsendable."""
    return _queue_member(request)[0]


def _queue_member(request: str) -> tuple[str, int, int]:
    """Return the value of the member `queue`, and the member's bounds. It comes first, so no payload is parsed."""
    end = 0
    while member := _MEMBER_NAME.match(request, end):
        try:
            value, end = _DECODER.raw_decode(request, member.end())
        except ValueError:
            break
        if member["name"] == '"queue"' and isinstance(value, str):
            return value, member.start("name"), end
    raise Unsendable("INVALID_ARGUMENT", "task.queue: must be the name or the id of a queue, in valid JSON")


def is_too_old(code: str, message: str) -> bool:
    """Whether a server or relay has refused a row because it does not know a field or the request.

    A project can be deployed before its server is upgraded. The row stays pending, and is never sent in a weaker form.
    """
    return code in _TOO_OLD_REFUSALS and _TOO_OLD_REFUSALS[code] in message


def _upgrade_advice(message: str) -> str:
    return f"upgrade the server, and then the relay: {message}"
