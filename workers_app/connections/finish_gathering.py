"""Lets the finishes of a worker's very short tasks share one transaction.

If tasks take less time than a commit, the first finish to arrive starts a transaction and the others wait for it. The
slots then take turns in two groups, and each task waits for two commits. It is faster to wait for the other slots,
which report within less than one commit. The finishes of longer tasks never wait here.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

WAIT_SECONDS_MAX: Final = 0.025  # for other finishes, and again for a transaction that is already running
_SMOOTHING: Final = 8  # the moving averages follow about this many measurements


class FinishGathering:
    """Times the finishes of one connection that start a next task. Use it only from the event loop."""

    def __init__(self) -> None:
        self._run_seconds = WAIT_SECONDS_MAX  # the average time from a start's reply to the attempt's finish
        self._commit_seconds = 0.0  # the average time that a finish takes here
        self._expected: set[str] = set()  # attempts that were started since the last wait ended
        self._last_start_at = 0.0
        self._committing = 0
        self._gate: asyncio.Event | None = None
        self._timer: asyncio.TimerHandle | None = None

    def started(self, attempt_id: str) -> float:
        """Records that a finish has started this attempt. Returns the time, for `reported`."""
        self._last_start_at = time.monotonic()
        if self._is_worthwhile:
            self._expected.add(attempt_id)
        return self._last_start_at

    def reported(self, attempt_id: str, started_at: float) -> None:
        """Records that the finish of such an attempt has arrived."""
        self._expected.discard(attempt_id)
        run_seconds = min(time.monotonic() - started_at, 2 * WAIT_SECONDS_MAX)
        self._run_seconds += (run_seconds - self._run_seconds) / _SMOOTHING
        self._open_when_due()

    @asynccontextmanager
    async def together(self) -> AsyncIterator[None]:
        """Waits for the finishes that are about to arrive. The block commits, and calls `started`."""
        if self._is_worthwhile:
            gate = self._gate
            if gate is None:
                gate = self._gate = asyncio.Event()
                self._open_after(WAIT_SECONDS_MAX)
                self._open_when_due()
            await gate.wait()
        self._committing += 1
        began = time.monotonic()
        try:
            yield
        finally:
            self._committing -= 1
            commit_seconds = min(time.monotonic() - began, WAIT_SECONDS_MAX)
            self._commit_seconds += (commit_seconds - self._commit_seconds) / _SMOOTHING
            self._open_when_due()

    @property
    def _is_worthwhile(self) -> bool:
        return self._run_seconds < self._commit_seconds

    def _open_when_due(self) -> None:
        if self._gate is not None and not self._committing:
            seconds_left = self._last_start_at + self._commit_seconds - time.monotonic()
            self._open_after(seconds_left if self._expected else 0)

    def _open_after(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(seconds, self._open)

    def _open(self) -> None:
        gate, self._gate, self._timer = self._gate, None, None
        self._expected.clear()
        if gate is not None:
            gate.set()
