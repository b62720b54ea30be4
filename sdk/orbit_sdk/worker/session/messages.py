"""Encodes and decodes the messages of a worker's connection, and tracks the requests that wait for a reply."""

from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar, get_args

import msgspec

from orbit_sdk.contract import server_frames, worker_frames
from orbit_sdk.contract.decoding import text_of
from orbit_sdk.contract.limits import (
    FRAME_BYTES_MAX,
    HELLO_HANDLERS_MAX,
    INBOUND_FRAMES_IN_FLIGHT_MAX,
    MESSAGE_ITEMS_MAX,
)
from orbit_sdk.contract.version import MIN_SERVER_VERSION, VERSION
from orbit_sdk.encoding.jsoncodec import Numbers, decode
from orbit_sdk.worker.handling.flows import FLOW_HANDLER, FLOW_VERSION
from orbit_sdk.worker.handling.handlers import Reconciler
from orbit_sdk.worker.handling.logs import LogBuffer
from orbit_sdk.worker.session.attempts import Attempt, Phase, StepReport

# The server limits the unanswered frames. Other requests leave 16 for renewals and heartbeats, which must never wait.
_IN_FLIGHT_MAX = INBOUND_FRAMES_IN_FLIGHT_MAX - 16
# The limit on unanswered bytes, which would delay renewals. It applies to each kind of request separately, so that logs
# cannot make results wait.
WINDOW_BYTES = 256 * 1024
_FETCHES_MAX = 2  # that are unanswered. Their replies are large, and would delay those of renewals.
_ENVELOPE_BYTES = 64  # {"type":"finish","seq":…,"items":[…]} around the items
_SERVER_TYPES = {frame.__struct_config__.tag for frame in get_args(server_frames.ServerMessage)}
_decode_frame: Callable[[str], server_frames.ServerMessage] = msgspec.json.Decoder(server_frames.ServerMessage).decode

_Reported = TypeVar("_Reported", Attempt, StepReport)


class ProtocolViolation(Exception):
    """The server broke the protocol; the connection must be closed."""


@dataclass(frozen=True)
class Profile:
    """What the worker announces. `reconcilers` are the reconcile functions, by handler and version."""

    worker_name: str
    concurrency: int
    capacity: int  # The most attempts that it takes at once, running or waiting for a slot.
    queue_ids: Sequence[str]
    handlers: Sequence[tuple[str, str]]
    resource_keys: bool = True  # It takes tasks that have a resource key.
    normal_reserved_slots: int = 0  # The part of `capacity` that tasks with a priority above 0 may not use.
    max_starts: int | None = None  # The limit of `--max-tasks`.
    replaces_children: bool = False  # Child processes are recycled, so a slot is regularly unavailable.
    keeps_reserve: bool = False  # The worker may take a few tasks beyond `capacity` while its tasks are short.
    app_version: str | None = None
    late_results: bool = True  # It reports a success even after the lease was lost.
    reconcilers: Mapping[tuple[str, str], Reconciler] = field(default_factory=dict)

    def hello(self, capacity: int, session_id: str | None, *, may_start: bool = True) -> str:
        application = "" if self.app_version is None else f" app/{self.app_version}"
        # With `start_on_offer`, the worker promises to run each offered task at once.
        has_slot_for_every_offer = (
            self.capacity <= self.concurrency and self.max_starts is None and not self.replaces_children
        )
        message = worker_frames.Hello(
            protocol=worker_frames.PROTOCOL_VERSION,
            min_server_version=MIN_SERVER_VERSION,
            worker_name=self.worker_name,
            capacity=capacity,
            queues=tuple(self.queue_ids),
            handlers=self._declared_handlers(),
            resource_keys=self.resource_keys,
            normal_reserved_slots=min(self.normal_reserved_slots, capacity - 1),  # Urgent tasks keep a slot.
            sdk=f"orbit-sdk/{VERSION} python{application}",
            start_on_offer=may_start and has_slot_for_every_offer,
            start_unsafe=True,
            probes=True,
            logs=True,
            steps=True,
            step_pages=True,
            inquiries=True,
            late_results=self.late_results,
            session_id=session_id,
        )
        return worker_frames.encode(message).decode()

    def _declared_handlers(self) -> tuple[worker_frames.DeclaredHandler, ...]:
        handlers = list(self.handlers)
        flow_handler = (FLOW_HANDLER, FLOW_VERSION)  # It is built in, and runs chains, groups and chords.
        if len(handlers) < HELLO_HANDLERS_MAX and flow_handler not in handlers:
            handlers.append(flow_handler)
        declared: dict[tuple[str, str], Mapping[str, Any]] = {
            handler: reconciler.declaration for handler, reconciler in self.reconcilers.items()
        }
        return tuple(worker_frames.DeclaredHandler(*handler, **declared.get(handler, {})) for handler in handlers)


@dataclass(slots=True)
class Request:
    kind: str
    subjects: Sequence[Any]
    sent_at: float = 0.0
    size: int = 0  # of its frame, in bytes


class Requests:
    def __init__(self) -> None:
        self.frame_bytes_max = FRAME_BYTES_MAX
        self._seq = 0
        self._in_flight: dict[int, Request] = {}
        self._bytes_in_flight: Counter[str] = Counter()

    @property
    def has_room(self) -> bool:
        return len(self._in_flight) < _IN_FLIGHT_MAX

    def has_room_for(self, kind: str) -> bool:
        return self.has_room and self.has_bytes_left_for(kind)

    def has_bytes_left_for(self, kind: str) -> bool:
        return self._bytes_in_flight[kind] < WINDOW_BYTES

    @property
    def has_room_for_progress(self) -> bool:
        """Whether a renewal may be sent only to report progress.

        A server may delay its replies to frequent renewals, so these may use only a third of the unanswered frames.
        """
        renewals = sum(request.kind == "renew" for request in self._in_flight.values())
        return self.has_room_for("renew") and renewals < _IN_FLIGHT_MAX // 3

    @property
    def has_room_for_fetch(self) -> bool:
        fetches = sum(request.kind == "fetch" for request in self._in_flight.values())
        return self.has_room and fetches < _FETCHES_MAX

    def acknowledge(self, reply: server_frames.Reply | server_frames.NodeError, seq: int) -> Request:
        request = self._in_flight.pop(seq, None)
        if request is None:
            raise ProtocolViolation(f"a reply to the unknown request {seq!r}")
        self._bytes_in_flight[request.kind] -= request.size
        kind = reply.__struct_config__.tag
        if kind not in ("error", server_frames.REPLY_TYPES[request.kind]):
            raise ProtocolViolation(f"{kind} is not a valid reply to {request.kind}")
        return request

    def clear(self) -> None:
        self._in_flight.clear()
        self._bytes_in_flight.clear()

    def frame(
        self,
        declaration: type[worker_frames.Request],
        *members: Any,
        subjects: Sequence[Any] = (),
        sent_at: float = 0.0,
    ) -> str:
        """Register a request and return its frame. Leave out `subjects` if the items of the reply are ignored."""
        self._seq += 1
        encoded = worker_frames.encode(declaration(self._seq, *members))
        request = self._in_flight[self._seq] = Request(declaration.__name__.lower(), subjects, sent_at, len(encoded))
        self._bytes_in_flight[request.kind] += request.size
        return encoded.decode()

    def batch(
        self,
        declaration: type[worker_frames.Request],
        queue: deque[_Reported],
        item_of: Callable[[_Reported], worker_frames.HeldItem],
        *,
        sent_at: float = 0.0,
    ) -> str:
        """Remove as many subjects from `queue` as fit into one request, at least one, and return its frame."""
        subjects: list[_Reported] = []
        items: list[msgspec.Raw] = []
        bytes_left = min(self.frame_bytes_max, WINDOW_BYTES) - _ENVELOPE_BYTES
        while queue and len(subjects) < MESSAGE_ITEMS_MAX:
            item = worker_frames.encode(item_of(queue[0]))
            size = len(item) + 1
            if size > bytes_left and subjects:
                break
            bytes_left -= size
            subjects.append(queue.popleft())
            items.append(msgspec.Raw(item))
        return self.frame(declaration, items, subjects=subjects, sent_at=sent_at)


def read_frame(text: str) -> server_frames.ServerMessage | str:
    """Return the server's message, or the type of a newer server's notification. Raises ProtocolViolation."""
    try:
        return _decode_frame(text)
    except (msgspec.DecodeError, RecursionError) as error:
        with suppress(msgspec.DecodeError, RecursionError):
            head = msgspec.json.decode(text, type=_Head)
            if head.type not in _SERVER_TYPES and head.re is None:
                return head.type
        raise ProtocolViolation(f"invalid orbit.worker.v1 message: {error}") from error


class _Head(msgspec.Struct):
    type: str
    re: int | None = None  # in a reply, the `seq` of its request


def members_of(part: msgspec.Struct, numbers: Numbers) -> dict[str, Any]:
    """Return a struct's members, with the users' JSON decoded without changing a number."""
    members: dict[str, Any] = msgspec.to_builtins(part, enc_hook=text_of)  # The hook gets each `Raw`.
    for name in ("payload", "call"):
        if name in members:
            members[name] = decode(members[name], numbers=numbers)
    return members


def start_item(attempt: Attempt) -> worker_frames.StartItem:
    steps_since = None if attempt.kept_steps is None else attempt.kept_steps.attempt_id
    return worker_frames.StartItem(attempt.attempt_id, attempt.fencing_token, steps_since)


def fetch_members(attempt: Attempt) -> tuple[list[worker_frames.HeldItem], str | None]:
    assert attempt.step_pages is not None  # noqa: S101 (set before it is queued)
    return [worker_frames.HeldItem(attempt.attempt_id, attempt.fencing_token)], attempt.step_pages.cursor


def finish_item(attempt: Attempt) -> worker_frames.FinishItem:
    assert attempt.report is not None  # noqa: S101 (set before it is queued)
    item = attempt.report.item(attempt.attempt_id, attempt.fencing_token)
    if attempt.successor is not None:
        item.next = start_item(attempt.successor)
    return item


def release_item(attempt: Attempt) -> worker_frames.ReleaseItem:
    return worker_frames.ReleaseItem(attempt.attempt_id, attempt.fencing_token, attempt.phase is Phase.RELEASING)


def log_item(attempt: Attempt) -> worker_frames.LogItem:
    """Take the attempt's unsent log lines, and return them as an item."""
    unsent, attempt.log = attempt.log or LogBuffer(), None
    dropped = min(unsent.dropped, worker_frames.LOG_LINES_DROPPED_MAX)
    return worker_frames.LogItem(attempt.attempt_id, attempt.fencing_token, unsent.text, dropped)


def renewal_item(attempt: Attempt) -> worker_frames.RenewItem:
    """Return the item that renews the lease. It takes the attempt's unsent progress with it."""
    unsent, attempt.progress = attempt.progress, None
    progress = None if unsent is None else worker_frames.Progress(*unsent)
    return worker_frames.RenewItem(attempt.attempt_id, attempt.fencing_token, progress)
