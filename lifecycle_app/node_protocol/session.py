"""The state of one storage node connection, without I/O: bytes in, events and bytes out.

    OPEN --Identity--> IDENTIFYING --accept()--> NEGOTIATING --hello--> V2
                            |                        `--5 s without one--> LEGACY
                            `--close()--> CLOSED       (any fault closes, once, with one Closed event)

The caller passes incoming bytes to `receive`, acts on the events, sends `take_output()`, and calls `tick` when
`deadline` has passed. While the caller authenticates a node, further frames are buffered.
"""

from dataclasses import dataclass
from enum import Enum, auto

from lifecycle_app import limits
from lifecycle_app.node_protocol import messages
from lifecycle_app.node_protocol.messages import (
    Command,
    FrameDecoder,
    FrameRefused,
    FrameTooLarge,
    FrameType,
    Identity,
    TaskReport,
    check_whole,
)
from lifecycle_app.states import AckResult, StorageProtocol


class SessionState(Enum):
    OPEN = auto()
    IDENTIFYING = auto()
    NEGOTIATING = auto()
    V2 = auto()
    LEGACY = auto()
    CLOSED = auto()


class CloseReason(Enum):
    """The value is the close code for a WebSocket."""

    PROTOCOL = 4400
    UNAUTHENTICATED = 4401
    FORBIDDEN = 4403
    TIMEOUT = 4408
    REPLACED = 4409
    OVERSIZE = 1009
    RESTART = 1012
    TRY_LATER = 1013


@dataclass(frozen=True)
class Closed:
    """The last event. `detail` is logged, so it names the broken rule but never quotes what the node sent."""

    reason: CloseReason
    detail: str


# What the caller does about an event:
#   Identity         authenticates the node, then calls `accept` or `close`
#   StorageProtocol  records the protocol that was negotiated
#   TaskReport       applies it; then, for a report with an id, `acknowledge`, and only after the commit
#   FrameType        logs that a reserved legacy message or a late hello was ignored
#   Closed           sends the remaining output, and closes the connection
Event = Identity | StorageProtocol | TaskReport | FrameType | Closed

# These types belong to the legacy protocol. Orbit accepts their frames, but does not parse them.
RESERVED_TYPES = frozenset(FrameType(code) for code in range(FrameType.LEGACY_4, FrameType.LEGACY_9 + 1))

# The frame types that a node may send in each state, with their maximum lengths. Others are refused by their header.
ALLOWED = {
    SessionState.OPEN: {FrameType.IDENTITY: limits.UNAUTHENTICATED_FRAME_BYTES_MAX},
    SessionState.NEGOTIATING: dict.fromkeys(
        {*RESERVED_TYPES, FrameType.PROTOCOL_HELLO, FrameType.GALLERY_STATUS}, limits.FRAME_BYTES_MAX
    ),
    SessionState.V2: dict.fromkeys({*RESERVED_TYPES, FrameType.TASK_REPORT}, limits.FRAME_BYTES_MAX),
    SessionState.LEGACY: dict.fromkeys(
        {*RESERVED_TYPES, FrameType.PROTOCOL_HELLO, FrameType.GALLERY_STATUS}, limits.FRAME_BYTES_MAX
    ),
}


class NodeSession:
    """One connection. The caller passes `now`, in monotonic seconds."""

    def __init__(self, *, site_name: str, now: float, whole_messages: bool = False) -> None:
        """`whole_messages`: each `receive` is one WebSocket message, which must hold whole frames."""
        self._decoder = FrameDecoder()
        self._whole_messages = whole_messages
        self._output = bytearray(messages.build_greeting(site_name))
        self.state = SessionState.OPEN
        self.deadline: float | None = now + limits.IDENTITY_SECONDS

    def receive(self, data: bytes) -> list[Event]:
        if self.state is SessionState.CLOSED:
            return []
        if self._whole_messages:
            try:
                check_whole(data)
            except FrameRefused as refused:
                return self._closed_by(refused)
        if self.state is SessionState.IDENTIFYING and self._decoder.buffered + len(data) > limits.PAUSED_BYTES_MAX:
            return self.close(CloseReason.PROTOCOL, "too many bytes were sent before the identity was verified")
        self._decoder.feed(data)
        return self._read()

    def accept(self, *, now: float) -> list[Event]:
        if self.state is not SessionState.IDENTIFYING:
            return []
        self.state, self.deadline = SessionState.NEGOTIATING, now + limits.HELLO_SECONDS
        return self._read()

    def tick(self, *, now: float) -> list[Event]:
        if self.deadline is None or now < self.deadline:
            return []
        if self.state is SessionState.NEGOTIATING:
            self.state, self.deadline = SessionState.LEGACY, None
            return [StorageProtocol.LEGACY]
        return self.close(CloseReason.TIMEOUT, f"no identity within {limits.IDENTITY_SECONDS} s")

    def command(self, command: Command) -> None:
        """Call this only after negotiation, which determines the message format."""
        if self.protocol is not None:
            self._output += messages.build_command(command, self.protocol)
        elif self.state is not SessionState.CLOSED:
            raise ValueError(f"no command may be sent in state {self.state.name}")

    def acknowledge(self, *, report_id: str, result: AckResult) -> None:
        if self.state is SessionState.V2:
            self._output += messages.build_ack(report_id, result)

    def close(self, reason: CloseReason, detail: str) -> list[Event]:
        """Output that was not taken yet must still be sent."""
        if self.state is SessionState.CLOSED:
            return []
        self.state, self.deadline = SessionState.CLOSED, None
        self._decoder = FrameDecoder()  # frees the data buffered for an unauthenticated peer
        return [Closed(reason, detail)]

    def take_output(self) -> bytes:
        output, self._output = bytes(self._output), bytearray()
        return output

    @property
    def buffered(self) -> int:
        return self._decoder.buffered

    @property
    def protocol(self) -> StorageProtocol | None:
        return {SessionState.V2: StorageProtocol.V2, SessionState.LEGACY: StorageProtocol.LEGACY}.get(self.state)

    def _read(self) -> list[Event]:
        """Decodes one frame at a time, because each can change which frames are allowed."""
        events: list[Event] = []
        try:
            while self.state in ALLOWED and (frame := self._decoder.next_frame(ALLOWED[self.state])):
                event = frame.type if self._ignores(frame.type) else messages.parse(frame)
                if isinstance(event, Identity):
                    self.state, self.deadline = SessionState.IDENTIFYING, None
                elif isinstance(event, StorageProtocol):
                    self.state, self.deadline = SessionState[event.name], None
                events.append(event)
        except FrameRefused as refused:
            events += self._closed_by(refused)
        return events

    def _ignores(self, frame_type: FrameType) -> bool:
        # A late hello cannot change the protocol, because legacy commands may already have been sent.
        is_late_hello = frame_type is FrameType.PROTOCOL_HELLO and self.state is SessionState.LEGACY
        return is_late_hello or frame_type in RESERVED_TYPES

    def _closed_by(self, refused: FrameRefused) -> list[Event]:
        reason = CloseReason.OVERSIZE if isinstance(refused, FrameTooLarge) else CloseReason.PROTOCOL
        return self.close(reason, str(refused))
