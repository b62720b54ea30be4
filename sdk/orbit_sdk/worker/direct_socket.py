"""A WebSocket that is read and written in callbacks, so that a message is answered in the loop iteration that reads it.

An asyncio task for reading and one for writing would each add an iteration. Each iteration releases the GIL, and then
waits for it behind the handlers' threads.
"""

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from websockets.asyncio.client import ClientConnection
from websockets.asyncio.server import broadcast
from websockets.frames import DATA_OPCODES, Frame, Opcode
from websockets.protocol import Event, State

from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.session.messages import ProtocolViolation


class DirectSocket(ClientConnection):
    """Use `serve`, `next_message` and `write` instead of `recv` and `send`."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.blocked_since: float | None = None  # set while the transport's buffer is full
        self._received: deque[list[Frame]] = deque()  # the fragments of each complete message
        self._fragments: list[Frame] = []
        self._unsent: deque[str] = deque()
        self._serving: tuple[Callable[[], bool], asyncio.Future[bool]] | None = None

    async def serve(self, step: Callable[[], bool]) -> None:
        """Call `step` now and at each `advance`, until it returns True. Raises its exception, or ConnectionClosed."""
        has_succeeded: asyncio.Future[bool] = self.loop.create_future()
        # A handler may have scheduled the call of `advance`. The handlers that it starts must not get its variables.
        self._serving = partial(contextvars.copy_context().run, step), has_succeeded
        self.advance()
        if not await has_succeeded:
            await self.close()  # This limits the wait for a closing handshake that the server has begun.
            await self.recv()  # It gets no messages, so it raises ConnectionClosed.

    def advance(self) -> None:
        """Take a step. This also happens when data arrives, when writing can continue, and when the connection ends."""
        if self._serving is None:
            return
        step, has_succeeded = self._serving
        if has_succeeded.done():
            return
        try:
            is_done = step()
        except Exception as error:
            has_succeeded.set_exception(error)
        else:
            if is_done or self.state is not State.OPEN:
                has_succeeded.set_result(is_done)

    def next_message(self) -> str | None:
        if not self._received:
            return None
        fragments = self._received.popleft()
        if fragments[0].opcode is not Opcode.TEXT:
            raise ProtocolViolation("unexpected binary frame")
        try:
            return b"".join([fragment.data for fragment in fragments]).decode()
        except UnicodeDecodeError as error:
            raise ProtocolViolation(f"invalid text frame: {error}") from error

    @property
    def is_writable(self) -> bool:
        return self.blocked_since is None and self.state is State.OPEN

    def write(self, messages: Iterable[str]) -> None:
        """Messages wait here while the buffer is full, so that `blocked_since` measures the time of only one."""
        self._unsent.extend(messages)
        while self._unsent and self.is_writable:
            broadcast((self,), self._unsent.popleft())  # This is the library's way to send without waiting.

    # -- Called by the library and by the transport

    def process_event(self, event: Event) -> None:
        if not isinstance(event, Frame) or event.opcode not in DATA_OPCODES:
            super().process_event(event)
            return
        self._fragments.append(event)
        if event.fin:
            self._received.append(self._fragments)
            self._fragments = []

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self.advance()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.advance()

    def pause_writing(self) -> None:
        super().pause_writing()
        self.blocked_since = elapsed()

    def resume_writing(self) -> None:
        super().resume_writing()
        self.blocked_since = None
        self.write(())
        self.loop.call_soon(self.advance)  # With TLS, this method can be called during a step's own write.
