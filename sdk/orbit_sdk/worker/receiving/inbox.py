"""Carries what handlers report from their threads to the worker's event loop."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future

from orbit_sdk.worker.handling.context import Progress
from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.reporting.events import logger
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.session.attempts import Attempt, StepReport
from orbit_sdk.worker.session.protocol import WorkerProtocol

QUEUED_LOG_LINES_MAX = 100_000  # Bounds memory when handlers log faster than the loop reads.


class Inbox:
    """Calls `on_wake` in the event loop in which it is created, once for everything that has arrived by then."""

    def __init__(self, protocol: WorkerProtocol, on_wake: Callable[[], None]) -> None:
        self._protocol = protocol
        self._on_wake = on_wake
        self._loop = asyncio.get_running_loop()
        self._ended: deque[tuple[Attempt, Report | None]] = deque()
        self._steps: deque[StepReport] = deque()
        self._progress: dict[Attempt, Progress] = {}
        self._log_lines: deque[tuple[Attempt, str]] = deque(maxlen=QUEUED_LOG_LINES_MAX)
        self._is_wake_up_pending = False

    # -- In any thread

    def end(self, attempt: Attempt, report: Report | None) -> None:
        """Queue a handler's outcome. Without a `report`, the attempt's lease is left to expire."""
        self._ended.append((attempt, report))
        self.wake()

    def report_step(
        self, attempt: Attempt, name: str, event: str, result: str | None, wait: str | None = None
    ) -> Future[None]:
        report = StepReport(attempt, name, event, result, wait)
        self._steps.append(report)
        self.wake()
        return report.committed

    def report_progress(self, attempt: Attempt, progress: Progress) -> None:
        self._progress[attempt] = progress
        # Only an attempt's first progress is sent at once. The loop collects later reports periodically.
        if not attempt.had_progress:
            self.wake()

    def write_log(self, attempt: Attempt, text: str) -> None:
        self._log_lines.append((attempt, text))
        self.wake()

    def wake(self) -> None:
        if not self._is_wake_up_pending:
            self._is_wake_up_pending = True
            try:
                self._loop.call_soon_threadsafe(self._woken)
            except RuntimeError:
                # The loop is closed. The worker has already counted this attempt as unfinished.
                with errors_printed("a log handler"):
                    logger.debug("a handler ended after its worker had stopped")

    # -- In the event loop

    def _woken(self) -> None:
        self._is_wake_up_pending = False  # Reset first, so that an item queued from here on wakes the loop again.
        self._on_wake()

    def forward_updates(self) -> None:
        while self._log_lines:
            self._protocol.write_log(*self._log_lines.popleft())
        while self._steps:
            self._protocol.step(self._steps.popleft())
        self.forward_progress()

    def forward_progress(self) -> None:
        for attempt in list(self._progress):
            self.forward_progress_of(attempt)

    def forward_progress_of(self, attempt: Attempt) -> None:
        progress = self._progress.pop(attempt, None)
        if progress is not None:
            self._protocol.progress(attempt, progress)

    def take_ended(self) -> Iterator[tuple[Attempt, Report | None]]:
        while self._ended:
            yield self._ended.popleft()
