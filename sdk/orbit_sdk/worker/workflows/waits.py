"""Suspends a task until a deadline, a signal or the end of its children."""

from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future
from datetime import datetime, timedelta
from typing import Any

from orbit_sdk.contract.limits import WAIT_SIGNALS_MAX
from orbit_sdk.encoding.instants import format_instant, parse_instant
from orbit_sdk.worker.outcomes import Suspended
from orbit_sdk.worker.workflows.caller import CallingTask
from orbit_sdk.worker.workflows.journal import Journal, kind_changed
from orbit_sdk.worker.workflows.step_codec import WaitKind, decode_deadline, encode_deadline
from orbit_sdk.worker.workflows.work import Admit, Call, Work

SHORT_SECONDS = 1.0  # a shorter sleep is not worth another attempt
LONGEST_WAIT = timedelta(days=30)  # a longer sleep takes several waits
NO_DEFAULT: Any = object()  # The caller of `ctx.wait_for` gave no `default`, so a timeout raises an exception.


class Waits:
    def __init__(self, task: CallingTask, journal: Journal, now: Callable[[], datetime]) -> None:
        self.pending: dict[str, Any] = {}  # what the task waits for, once the attempt is suspended
        # The server woke the task no earlier than this, whatever the local clock says.
        self.woken_at = task.available_at
        self._journal = journal
        self._now = now

    def sleep(self, name: str, seconds: float, pause: Callable[[float], object], admit: Admit) -> Work:
        # A short sleep needs no record, but a deadline from an earlier attempt still applies.
        if name not in self._journal.done and seconds < SHORT_SECONDS:
            if not self._journal.is_resuming:  # Otherwise an earlier attempt may have got past this sleep.
                admit()
            yield Call(pause, (max(0.0, seconds),))
            return
        if name not in self._journal.done:
            admit()
        until = yield from self.deadline(name, seconds, "SLEEP")
        # If the server woke the task after the deadline, the sleep is over, even if the local clock is behind.
        seconds_left = 0.0 if self.woken_at >= until else (until - self._now()).total_seconds()
        if seconds_left >= SHORT_SECONDS:
            admit()
            raise self.suspended(until=until)
        yield Call(pause, (max(0.0, seconds_left),))

    def suspended(
        self, *, until: datetime | None = None, signals: Sequence[str] = (), children: bool = False
    ) -> Suspended:
        """Add to what the task waits for. The waits of several branches end with the first of them."""
        if until is not None:
            pending_until = parse_instant(self.pending["until"]) if "until" in self.pending else until
            earliest = min(until, pending_until, self._now() + LONGEST_WAIT)
            self.pending["until"] = format_instant(earliest)
        if signals:
            distinct = dict.fromkeys([*self.pending.get("signals", ()), *signals])
            self.pending["signals"] = list(distinct)[:WAIT_SIGNALS_MAX]
        if children:
            self.pending["children"] = True
        return Suspended(self.pending)

    def deadline(self, name: str, seconds: float, kind: WaitKind) -> Generator[Future[Any] | Call, Any, datetime]:
        # The deadline is recorded, so that every attempt sees the same one.
        if name not in self._journal.done:
            until = self._now() + timedelta(seconds=seconds)
            yield from self._journal.record(name, encode_deadline(until), kind)
        if self._journal.wait_kinds.get(name, kind) != kind:  # The records of release 1.0.0 have no kind.
            raise kind_changed(name)
        return self._journal.read(name, decode_deadline)
