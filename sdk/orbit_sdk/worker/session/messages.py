"""Encodes the messages that a worker sends, and tracks the requests that wait for a reply.

`protocol.py` decides when each message is sent. A connection begins with `hello`, which `Profile` builds. Every later
message is a request: `Requests` numbers it, returns its JSON text (the *frame*), and keeps it until the reply arrives.

Most requests are batches, with one *item* for each attempt or step. The `…_item` functions at the end build the items
as text. They start from an attempt's `lease_item`, the JSON object with its id and fencing token. `lease_item[:-1]`
drops the closing brace, so that more members can follow.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from orbit_sdk.encoding.jsoncodec import encode_text
from orbit_sdk.limits import FRAME_BYTES_MAX, HELLO_HANDLERS_MAX, INBOUND_FRAMES_IN_FLIGHT_MAX, MESSAGE_ITEMS_MAX
from orbit_sdk.shared.version import MIN_SERVER_VERSION, VERSION
from orbit_sdk.worker.handling.flows import FLOW_HANDLER, FLOW_VERSION
from orbit_sdk.worker.handling.handlers import Reconciler
from orbit_sdk.worker.handling.logs import LogBuffer
from orbit_sdk.worker.session.attempts import Attempt, Phase, StepReport

# The server limits the unanswered frames. Other requests leave 16 for renewals and heartbeats, which must never wait.
_IN_FLIGHT_MAX = INBOUND_FRAMES_IN_FLIGHT_MAX - 16
# Messages arrive in order, so bulk data in the socket would delay the renewal of a lease. WINDOW_BYTES therefore limits
# the size of a batch, and the unanswered bytes of each kind of request. Each kind has its own allowance, so that logs
# cannot make results wait.
WINDOW_BYTES = 256 * 1024
_ENVELOPE_BYTES = 64  # {"type":"finish","seq":…,"items":[…]} around the items
_DROPPED_MAX = 1_000_000  # The cap on the count of dropped log lines in one item.
_REPLY_TYPES = {
    "start": "started",
    "renew": "renewed",
    "step": "stepped",
    "finish": "finished",
    "release": "released",
    "log": "logged",
    "heartbeat": "heartbeat_ack",
    "resize": "resized",
    "drain": "draining",
    "inquire": "inquired",
    "answer": "answered",
}

_Reported = TypeVar("_Reported", Attempt, StepReport)


class ProtocolViolation(Exception):
    """The server broke the protocol; the connection must be closed."""


@dataclass(frozen=True)
class Profile:
    """What a worker announces in `hello`."""

    worker_name: str
    concurrency: int  # The number of slots.
    capacity: int  # The most attempts that it takes at once, running or waiting for a slot.
    queue_ids: Sequence[str]
    handlers: Sequence[tuple[str, str]]  # The name and the version of each.
    resource_keys: bool = True  # Whether it takes tasks that have a resource key.
    normal_reserved_slots: int = 0  # The part of `capacity` that tasks with a priority above 0 may not use.
    max_starts: int | None = None  # The worker starts no more attempts than this.
    replaces_children: bool = False  # Child processes are recycled, so a slot is regularly unavailable.
    keeps_reserve: bool = False  # The worker may take a few tasks beyond `capacity` while its tasks are short.
    app_version: str | None = None  # The release of the program, for display on the admin site.
    late_results: bool = True  # Whether a result that comes after a lost lease may resolve its UNKNOWN task.
    # The reconcile functions, by their handler's name and version.
    reconcilers: Mapping[tuple[str, str], Reconciler] = field(default_factory=dict)

    def hello(self, capacity: int, session_id: str | None, *, may_start: bool = True) -> str:
        """Return the first message on a connection. With `may_start`, the server may start tasks with their offers."""
        application = "" if self.app_version is None else f" app/{self.app_version}"
        # With `start_on_offer`, the worker promises to run each offered task at once. It cannot promise that if it
        # prefetches tasks, if it stops after `max_starts`, or if a slot may have to wait for a new child process.
        has_slot_for_every_offer = (
            self.capacity <= self.concurrency and self.max_starts is None and not self.replaces_children
        )
        message = {
            "type": "hello",
            "protocol": 1,
            "min_server_version": MIN_SERVER_VERSION,
            "worker_name": self.worker_name,
            "capacity": capacity,
            "queues": list(self.queue_ids),
            "handlers": self._handler_items(),
            "resource_keys": self.resource_keys,
            "normal_reserved_slots": min(self.normal_reserved_slots, capacity - 1),  # Urgent tasks keep a slot.
            "sdk": f"orbit-sdk/{VERSION} python{application}",
            "start_on_offer": may_start and has_slot_for_every_offer,
            "logs": True,
            "steps": True,
            "inquiries": True,
            "late_results": self.late_results,
        }
        if session_id is not None:
            message["session_id"] = session_id
        return encode_text(message)

    def _handler_items(self) -> list[dict[str, Any]]:
        """Return the member `handlers` of `hello`."""
        handlers = list(self.handlers)
        # The built-in flow handler runs chains, groups and chords. It is left out if the worker's own handlers already
        # fill the list.
        flow_handler = (FLOW_HANDLER, FLOW_VERSION)
        if len(handlers) < HELLO_HANDLERS_MAX and flow_handler not in handlers:
            handlers.append(flow_handler)
        items = []
        for name, version in handlers:
            item: dict[str, Any] = {"handler": name, "handler_version": version}
            if (name, version) in self.reconcilers:
                item |= self.reconcilers[name, version].declaration
            items.append(item)
        return items


@dataclass(slots=True)
class Request:
    """A message that was sent and waits for its reply."""

    kind: str
    subjects: Sequence[Any]  # The Attempt or StepReport that each item of the reply refers to.
    sent_at: float = 0.0
    size: int = 0  # In bytes.


class Requests:
    """Assigns sequence numbers to a session's requests, and keeps each one until the server replies."""

    def __init__(self) -> None:
        self.frame_bytes_max = FRAME_BYTES_MAX
        self._seq = 0
        self._in_flight: dict[int, Request] = {}
        self._bytes_in_flight: Counter[str] = Counter()  # By kind.

    @property
    def has_room(self) -> bool:
        """Whether another request may be sent. Renewals and heartbeats are sent regardless."""
        return len(self._in_flight) < _IN_FLIGHT_MAX

    def has_room_for(self, kind: str) -> bool:
        """Whether another request of a kind that carries bulk data may be sent."""
        return self.has_room and self.has_bytes_left_for(kind)

    def has_bytes_left_for(self, kind: str) -> bool:
        """Whether the unanswered requests of this kind have fewer than WINDOW_BYTES."""
        return self._bytes_in_flight[kind] < WINDOW_BYTES

    @property
    def has_room_for_progress(self) -> bool:
        """Whether another renewal may be sent just for its progress.

        Progress uses only part of the in-flight limit, because a server may delay replies to frequent renewals.
        """
        renewals = sum(request.kind == "renew" for request in self._in_flight.values())
        return self.has_room_for("renew") and renewals < _IN_FLIGHT_MAX // 3

    def acknowledge(self, kind: str, seq: int) -> Request:
        """Remove and return the request that a reply belongs to. Raises ProtocolViolation."""
        request = self._in_flight.pop(seq, None)
        if request is None:
            raise ProtocolViolation(f"a reply to the unknown request {seq!r}")
        self._bytes_in_flight[request.kind] -= request.size
        if kind not in ("error", _REPLY_TYPES[request.kind]):
            raise ProtocolViolation(f"{kind} is not a valid reply to {request.kind}")
        return request

    def clear(self) -> None:
        """Discard all requests after a disconnect, because their replies will never arrive."""
        self._in_flight.clear()
        self._bytes_in_flight.clear()

    def frame(
        self, kind: str, subjects: Sequence[Any] = (), items: Iterable[str] | None = None, *, sent_at: float = 0.0
    ) -> str:
        """Register a request and return its frame.

        `items` are the JSON texts of a batch, or None for a message that is no batch. `subjects` are the attempts or
        step reports that the items are about. They can be left out if the items of the reply are ignored.
        """
        fields = "" if items is None else f',"items":[{",".join(items)}]'
        return self.register(Request(kind, subjects, sent_at), fields)

    def batch(
        self, kind: str, queue: deque[_Reported], item_of: Callable[[_Reported], str], *, sent_at: float = 0.0
    ) -> str:
        """Remove as many subjects from `queue` as fit into one frame, and return that frame. `item_of` encodes one."""
        subjects: list[_Reported] = []
        items: list[str] = []
        bytes_left = min(self.frame_bytes_max, WINDOW_BYTES) - _ENVELOPE_BYTES
        while queue and len(subjects) < MESSAGE_ITEMS_MAX:
            item = item_of(queue[0])
            size = byte_length(item) + 1  # with its comma
            if size > bytes_left and subjects:  # The first item is sent whatever its size.
                break
            bytes_left -= size
            subjects.append(queue.popleft())
            items.append(item)
        return self.frame(kind, subjects, items, sent_at=sent_at)

    def resize(self, capacity: int, reserve: int) -> str:
        """Register a request that changes the worker's capacity, and return its frame."""
        reserve_field = f',"reserve":{reserve}' if reserve else ""
        return self.register(Request("resize", ()), f',"capacity":{capacity}{reserve_field}')

    def register(self, request: Request, fields: str) -> str:
        """Return the frame of a request. `fields` are its other members, each with a leading comma."""
        self._seq += 1
        self._in_flight[self._seq] = request
        request.size = byte_length(fields)
        self._bytes_in_flight[request.kind] += request.size
        return f'{{"type":"{request.kind}","seq":{self._seq}{fields}}}'


def byte_length(text: str) -> int:
    """Return the text's length in UTF-8, without encoding it if it is ASCII."""
    return len(text) if text.isascii() else len(text.encode())


def finish_item(attempt: Attempt) -> str:
    """Return an item of `finish`. It also starts the attempt's successor, which takes over the slot, if it has one."""
    assert attempt.report is not None  # noqa: S101 (set before it is queued)
    item = attempt.report.item(attempt.attempt_id, attempt.fencing_token)
    return item if attempt.successor is None else f'{item[:-1]},"next":{attempt.successor.lease_item}}}'


def release_item(attempt: Attempt) -> str:
    """Return an item of `release`. If the server has started the attempt, it says that the handler never ran."""
    if attempt.phase is Phase.RELEASING:
        return f'{attempt.lease_item[:-1]},"unstarted":true}}'
    return attempt.lease_item


def log_item(attempt: Attempt) -> str:
    """Remove the attempt's unsent log lines, and return them as an item of `log`."""
    unsent, attempt.log = attempt.log or LogBuffer(), None
    dropped = f',"dropped":{min(unsent.dropped, _DROPPED_MAX)}' if unsent.dropped else ""
    return f'{attempt.lease_item[:-1]},"text":{encode_text(unsent.text)}{dropped}}}'


def renewal_item(attempt: Attempt) -> str:
    """Remove the attempt's unsent progress, if any, and return an item of `renew`."""
    if attempt.progress is None:
        return attempt.lease_item
    percent, message = attempt.progress
    attempt.progress = None
    text = "" if message is None else f',"message":{encode_text(message)}'
    return f'{attempt.lease_item[:-1]},"progress":{{"percent":{percent}{text}}}}}'
