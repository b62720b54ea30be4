"""Keeps the state of an event subscription across connections, and receives the frames of each. Both clients use it.

An iterator connects only when its first item is needed, so `after="now"` would miss the events since the call. The
blocking client therefore fixes the start at once, with `read_now`. The async client can do that only later, and goes
back to its call with `time_before`.
"""

import asyncio
import os
import sys
from collections.abc import AsyncGenerator, Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, timedelta
from typing import Any
from urllib.parse import urlencode

# Few programs subscribe, and websockets is slow to import.
lazy from websockets.asyncio.client import connect as async_connect
lazy from websockets.exceptions import InvalidStatus, WebSocketException
lazy from websockets.sync.client import connect

from orbit_sdk.client import answers, repeating
from orbit_sdk.client.repeating import Script, until_answered
from orbit_sdk.client.transport import proxy_errors, proxy_for
from orbit_sdk.contract.version import USER_AGENT
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.jsoncodec import InvalidJson, Numbers, decode
from orbit_sdk.encoding.redaction import HiddenFrames, Secret
from orbit_sdk.encoding.typed_json import Model, TypeMismatch, read
from orbit_sdk.encoding.wire import Call, Response, query_of
from orbit_sdk.errors import ConnectionLost, OrbitError, UnverifiableResponse
from orbit_sdk.models.events import Event, EventPage
from orbit_sdk.models.operations import OperationEvent
from orbit_sdk.models.queues import QueueDepth

type Pushed = Event | OperationEvent | QueueDepth
_MODELS = {"task.event": Event, "operation.status": OperationEvent, "queue.depth": QueueDepth}

NOW = "now"

# The server sends a frame at least this often.
HEARTBEAT_SECONDS = 10
CLOSE_SECONDS = 1.0


@dataclass(frozen=True)
class _Message(Model):
    type: str
    data: dict[str, Any]


@dataclass
class Subscription:
    cursor: str | None
    operations: bool  # whether to receive the status changes of operation intents
    queue_ids: Sequence[str]  # the queues whose depth to receive
    numbers: Numbers
    was_closed: Callable[[], bool]
    events: bool = True  # whether to receive the events of tasks
    _outage: repeating.RetryBackoff | None = None

    def probe(self) -> Call[EventPage]:
        """Return the HTTP request to send before each connection, which raises for a refused token or cursor."""
        self._require_open()
        # Without task events, it must not matter that retention has deleted some after the cursor.
        return answers.events(self.cursor if self.events else NOW, limit=1, wait_ms=None)

    def target(self) -> str:
        events = None if self.events else False  # They are on by default, and `query_of` omits None.
        query = query_of(after=self.cursor, events=events, operations=self.operations, depth=self.queue_ids)
        return f"/v1/events/connect?{urlencode(query)}"

    def take(self, frame: str | bytes) -> Pushed | None:
        """Parse a frame, and advance the cursor. Return None for a heartbeat or an unknown type."""
        self._require_open()
        try:
            message = read(_Message, decode(frame, numbers=self.numbers), "message")
            model = _MODELS.get(message.type)
            item: Pushed | None = None if model is None else read(model, message.data, "data")
        except (InvalidJson, TypeMismatch) as error:
            raise UnverifiableResponse(f"a pushed message is invalid: {error}") from None
        self.cursor = message.data.get("cursor", self.cursor)
        self._outage = None
        return item

    def delay_after(self, error: OrbitError) -> float:
        """Return the seconds until the next connection. Raises `error` if it is final, or the outage is too long."""
        if self.was_closed():
            raise error
        self._outage = self._outage or repeating.RetryBackoff(repeating.OUTAGE_SECONDS_MAX)
        return self._outage.delay_after(error)

    def _require_open(self) -> None:
        if self.was_closed():
            raise ConnectionLost("the client was closed")


def read_now(was_closed: Callable[[], bool]) -> Script[EventPage]:
    return until_answered(answers.events(NOW, limit=1, wait_ms=None), was_closed)


def time_before(page: EventPage, seconds: float) -> str:
    """Return the value for `after` that lies `seconds` before `read_now` got `page`.

    The in-memory Orbit reports no time, so its cursor is returned.
    """
    if page.read_at is None:
        return page.next_cursor
    return f"{page.read_at.astimezone(UTC) - timedelta(seconds=seconds):%Y-%m-%dT%H:%M:%S.%f}Z"


def frames(credentials: Credentials, subscription: Subscription, seconds: float) -> Generator[str | bytes]:
    """Yield the frames of one connection. `seconds` limits the handshake, and how late a heartbeat may be."""
    with _translated_errors(credentials, subscription), ExitStack() as stack:
        # The library's stack frames hold the token.
        with HiddenFrames():
            websocket = stack.enter_context(connect(**_options(credentials, subscription, seconds)))
        pid = os.getpid()
        try:
            while True:
                yield websocket.recv(HEARTBEAT_SECONDS + seconds)
        finally:
            # The connection's thread no longer runs at the interpreter's exit, or in a forked child.
            if sys.is_finalizing() or os.getpid() != pid:
                stack.pop_all()  # Skip the close, which would wait for that thread forever.


async def async_frames(
    credentials: Credentials, subscription: Subscription, seconds: float
) -> AsyncGenerator[str | bytes]:
    with _translated_errors(credentials, subscription):
        with HiddenFrames():
            websocket = await async_connect(**_options(credentials, subscription, seconds))
        try:
            while True:
                async with asyncio.timeout(HEARTBEAT_SECONDS + seconds):
                    frame = await websocket.recv()
                yield frame
        finally:
            # Skip the closing handshake. If the caller has left its loop early, the event loop may end before the
            # handshake could finish.
            websocket.transport.abort()


def _options(credentials: Credentials, subscription: Subscription, seconds: float) -> dict[str, Any]:
    url = credentials.url
    return {
        "uri": url.replace("http", "ws", 1) + subscription.target(),
        "additional_headers": {"Authorization": Secret(f"Bearer {credentials.token}")},
        "user_agent_header": USER_AGENT,
        "compression": None,
        "open_timeout": seconds,
        "close_timeout": CLOSE_SECONDS,
        "proxy": proxy_for(url) if credentials.use_proxy else None,
    }


@contextmanager
def _translated_errors(credentials: Credentials, subscription: Subscription) -> Iterator[None]:
    try:
        with proxy_errors(credentials.url):
            yield
    except (OSError, EOFError, WebSocketException) as error:
        if isinstance(error, InvalidStatus):
            headers = {name.lower(): value for name, value in error.response.headers.raw_items()}
            refusal = Response(error.response.status_code, headers, bytes(error.response.body or b""))
            # Reading the refusal as the response to an ordinary request raises the matching error.
            subscription.probe().read(refusal, subscription.numbers)
        raise ConnectionLost(f"no connection to /v1/events/connect: {str(error) or type(error).__name__}") from error
