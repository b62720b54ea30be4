"""Writes the messages that a worker sends, and keeps those that wait for an answer.

When to send which is decided in `protocol.py`.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from orbit_sdk.encoding.jsoncodec import encode_text
from orbit_sdk.limits import FRAME_BYTES_MAX, HELLO_HANDLERS_MAX, INBOUND_FRAMES_IN_FLIGHT_MAX, MESSAGE_ITEMS_MAX
from orbit_sdk.version import VERSION
from orbit_sdk.worker.events import logger
from orbit_sdk.worker.handling.flows import FLOW_HANDLER, FLOW_VERSION
from orbit_sdk.worker.handling.logs import Unsent
from orbit_sdk.worker.session.attempts import Attempt, StepReport

# Of the frames that a connection may have in flight, some are kept for what must never wait: renewals and heartbeats.
_IN_FLIGHT_MAX = INBOUND_FRAMES_IN_FLIGHT_MAX - 16
_ENVELOPE_BYTES = 64  # {"type":"finish","seq":…,"items":[…]} around the items
_OLD_HANDLERS_MAX, _OLD_QUEUES_MAX = 256, 64  # the limits of older nodes
_ANSWER_OF = {
    "start": "started",
    "renew": "renewed",
    "step": "stepped",
    "finish": "finished",
    "release": "released",
    "log": "logged",
    "heartbeat": "heartbeat_ack",
    "resize": "resized",
    "drain": "draining",
}

_Reported = TypeVar("_Reported", Attempt, StepReport)


class ProtocolViolation(Exception):
    """The server broke the protocol; the connection must be closed."""


@dataclass(frozen=True)
class Profile:
    """What a worker announces in `hello`."""

    worker_name: str
    concurrency: int
    capacity: int
    queue_ids: Sequence[str]
    handlers: Sequence[tuple[str, str]]
    resource_keys: bool = True
    normal_reserved_slots: int = 0
    steps: bool = False  # a handler records steps, so a server without steps is of no use

    def hello(self, capacity: int, session_id: str | None, *, for_old_server: bool) -> str:
        """The first message on a connection."""
        handlers = list(self.handlers)
        if for_old_server and (len(handlers) > _OLD_HANDLERS_MAX or len(self.queue_ids) > _OLD_QUEUES_MAX):
            logger.error(
                "The node refused a worker with %d handlers and %d queues. Older nodes accept at most %d handlers and "
                "%d queues: upgrade the node, or divide the tasks among several workers.",
                *(len(handlers), len(self.queue_ids), _OLD_HANDLERS_MAX, _OLD_QUEUES_MAX),
            )
        # Every worker that knows steps runs the chains, groups and chords of its queues.
        if not for_old_server and len(handlers) < HELLO_HANDLERS_MAX and (FLOW_HANDLER, FLOW_VERSION) not in handlers:
            handlers.append((FLOW_HANDLER, FLOW_VERSION))
        message = {
            "type": "hello",
            "protocol": 1,
            "worker_name": self.worker_name,
            "capacity": capacity,
            "queues": list(self.queue_ids),
            "handlers": [{"handler": name, "handler_version": version} for name, version in handlers],
            "resource_keys": self.resource_keys,
            "normal_reserved_slots": min(self.normal_reserved_slots, capacity - 1),
            "sdk": f"orbit-sdk/{VERSION} python",
        }
        optional = {
            "session_id": session_id,
            "start_on_offer": self.capacity <= self.concurrency and not for_old_server,  # every offer finds a slot
            "logs": not for_old_server,
            "steps": self.steps or not for_old_server,
        }
        return encode_text(message | {name: value for name, value in optional.items() if value})


@dataclass(slots=True)
class Sent:
    """A message that waits for its answer."""

    kind: str
    attempts: Sequence[Any]  # Attempt, or StepReport
    at: float = 0.0


class Messages:
    """Numbers the messages of a session, and knows which of them the server has not answered."""

    def __init__(self) -> None:
        self.frame_bytes_max = FRAME_BYTES_MAX
        self._seq = 0
        self._in_flight: dict[int, Sent] = {}

    @property
    def has_room(self) -> bool:
        """Whether one more message may be in flight that is neither a renewal nor a heartbeat."""
        return len(self._in_flight) < _IN_FLIGHT_MAX

    def answered(self, kind: str, seq: int) -> Sent:
        """Remove and return the message that this answer belongs to. Raises ProtocolViolation."""
        sent = self._in_flight.pop(seq, None)
        if sent is None:
            raise ProtocolViolation(f"an answer to {seq!r}, which was not asked")
        if kind not in ("error", _ANSWER_OF[sent.kind]):
            raise ProtocolViolation(f"{kind} answers a {sent.kind}")
        return sent

    def forget(self) -> None:
        """The connection is gone, and the answers with it."""
        self._in_flight.clear()

    def message(
        self, kind: str, attempts: Sequence[Any] = (), items: Iterable[str] | None = None, *, at: float = 0.0
    ) -> str:
        """`attempts` are what the items of the answer refer to; none if the answer is ignored."""
        return self._numbered(Sent(kind, attempts, at), "" if items is None else f',"items":[{",".join(items)}]')

    def full_message(self, kind: str, waiting: deque[_Reported], item_of: Callable[[_Reported], str]) -> str:
        """Take as many reports from `waiting` as fit into one frame."""
        reported: list[_Reported] = []
        items: list[str] = []
        left = self.frame_bytes_max - _ENVELOPE_BYTES
        while waiting and len(reported) < MESSAGE_ITEMS_MAX:
            item = item_of(waiting[0])
            size = (len(item) if item.isascii() else len(item.encode())) + 1
            if size > left and reported:
                break
            left -= size
            reported.append(waiting.popleft())
            items.append(item)
        return self.message(kind, reported, items)

    def resize(self, capacity: int) -> str:
        return self._numbered(Sent("resize", ()), f',"capacity":{capacity}')

    def _numbered(self, sent: Sent, members: str) -> str:
        self._seq += 1
        self._in_flight[self._seq] = sent
        return f'{{"type":"{sent.kind}","seq":{self._seq}{members}}}'


def finish_item(attempt: Attempt) -> str:
    assert attempt.report is not None  # noqa: S101 (set before it is queued)
    return attempt.report.item(attempt.attempt_id, attempt.fencing_token)


def log_item(attempt: Attempt) -> str:
    """Takes the attempt's unsent log lines."""
    unsent, attempt.log = attempt.log or Unsent(), None
    dropped = f',"dropped":{min(unsent.dropped, 1_000_000)}' if unsent.dropped else ""
    return f'{attempt.holding[:-1]},"text":{encode_text(unsent.text)}{dropped}}}'


def renewal_item(attempt: Attempt) -> str:
    """Takes the attempt's newest unsent progress, if any."""
    if attempt.progress is None:
        attempt.progress_renews = True
        return attempt.holding
    percent, message = attempt.progress
    attempt.progress = None
    text = "" if message is None else f',"message":{encode_text(message)}'
    return f'{attempt.holding[:-1]},"progress":{{"percent":{percent}{text}}}}}'
