"""Learns from pongs how much of a WebSocket's data the peer has read.

Kernels and proxies buffer megabytes, so a writable socket does not mean that a new message would arrive soon. Each ping
carries the number of bytes that were sent before it, and the pong repeats that number.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable

from tasks_app import limits

FIRST_PONG_SECONDS = 2.0  # Without a first pong in this time, the peer is assumed not to answer pings.


class ReadReceipts:
    def __init__(self, send_ping: Callable[[bytes], None]) -> None:
        self.sent_bytes = 0  # The connection adds each write to this.
        self._send_ping = send_ping
        self._pinged_bytes = 0
        self._read_bytes = 0  # `sent_bytes` at the latest ping that the peer has answered
        self._has_pong = False
        self._is_counting = True
        self._changed = asyncio.Event()
        self._waiting_since: float | None = None

    def is_stalled(self, now: float) -> bool:
        return self._waiting_since is not None and now - self._waiting_since > limits.UNREAD_SECONDS_MAX

    async def wait_for_reader(self) -> None:
        """Waits until less than `UNREAD_BYTES_MAX` are on their way to the peer. Call it before sending bulk data."""
        while self._is_counting:
            # The first ping finds out whether the peer answers at all. After that, pinging at half the limit lets the
            # pong arrive before the sender has to wait.
            is_first_ping = self._pinged_bytes == 0
            if is_first_ping or self.sent_bytes - self._pinged_bytes >= limits.UNREAD_BYTES_MAX // 2:
                self.ping()
            if self.sent_bytes - self._read_bytes < limits.UNREAD_BYTES_MAX:
                return
            self._changed.clear()
            self._waiting_since = self._waiting_since or time.monotonic()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if self._has_pong else FIRST_PONG_SECONDS):
                    await self._changed.wait()
            if not self._has_pong:
                self.stop()

    def ping(self) -> None:
        self._pinged_bytes = self.sent_bytes
        self._send_ping(b"%d" % self.sent_bytes)

    def on_pong(self, payload: bytes) -> None:
        """A peer may also send pongs of its own, with any payload."""
        if payload.isdigit() and self._read_bytes < int(payload) <= self._pinged_bytes:
            self._read_bytes = int(payload)
            self._has_pong = self._is_counting = True
            self._wake()

    def stop(self) -> None:
        """Ends all waits, until a pong shows that the peer does answer."""
        self._is_counting = False
        self._wake()

    def _wake(self) -> None:
        self._waiting_since = None
        self._changed.set()
