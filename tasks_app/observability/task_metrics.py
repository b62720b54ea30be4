"""The metrics and log lines that name a task's tenant, queue and handler.

The code that runs tasks has only a `Key`, the IDs of the queue and handler, and must not wait for a query. So a key's
first records wait in memory, until a background loop has looked up its names.
"""

import logging
import threading
from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple

from prometheus_client import Counter, Histogram

from tasks_app.states import FINAL_STATES, TaskState

logger = logging.getLogger("orbit.tasks")

OTHER: Final = "other"  # the label of everything beyond the following limits, which bound the number of series
QUEUES_NAMED: Final = 100
APPLICATIONS_NAMED: Final = 100  # Queues beyond `QUEUES_NAMED` are still labeled with this many applications.
HANDLERS_NAMED: Final = 500  # A handler counts once for each of its queues.
_CACHED_MAX: Final = 50_000
_WAITING_MAX: Final = 10_000  # Further records are counted without their names.

QUEUE_LABELS: Final = ("application", "namespace", "queue")
_OUTCOMES: Final = (*FINAL_STATES, TaskState.UNKNOWN)
_BUCKETS: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1800, 7200)
ENDED = Counter(
    "orbit_tasks_ended_total", "Tasks that reached a final state or UNKNOWN", [*QUEUE_LABELS, "handler", "state"]
)
WAIT_SECONDS = Histogram(
    "orbit_task_wait_seconds", "Time from when a task is available until it starts", QUEUE_LABELS, buckets=_BUCKETS
)
RUN_SECONDS = Histogram(
    "orbit_task_run_seconds",
    "Time from the start of an attempt until its outcome is reported",
    QUEUE_LABELS,
    buckets=_BUCKETS,
)

Key = tuple[str, int]


class Names(NamedTuple):
    application: str = OTHER
    namespace: str = OTHER
    queue: str = OTHER
    handler: str = OTHER


class Ended(NamedTuple):
    key: Key
    task_id: str
    state: TaskState
    attempts: int
    error_code: str | None


class _Series:
    """The series of a queue and handler. All begin at 0, because Prometheus misses the first increase of a new one."""

    def __init__(self, names: Names, labels: Names) -> None:
        self.names = names  # for the log, which has no limit on their number
        queue = (labels.application, labels.namespace, labels.queue)
        self.waits = WAIT_SECONDS.labels(*queue)
        self.runs = RUN_SECONDS.labels(*queue)
        self.ended = {state: ENDED.labels(*labels, state.value) for state in _OUTCOMES}


class Recorder:
    """Records what happens to tasks. Any thread may record, after its commit. One thread calls `name_waiting`."""

    def __init__(self) -> None:
        self.needs_names = threading.Event()
        self._lock = threading.Lock()
        self._waiting: list[tuple[Key, Callable[[_Series], None]]] = []
        self._series: dict[Key, _Series] = {}
        self._unnamed = _Series(Names(), Names())
        self._queues: set[tuple[str, ...]] = set()
        self._applications: set[tuple[str, ...]] = set()
        self._handlers: set[tuple[str, ...]] = set()

    def waited(self, key: Key, seconds: float) -> None:
        self._record(key, lambda series: series.waits.observe(seconds))

    def ran(self, key: Key, seconds: float) -> None:
        self._record(key, lambda series: series.runs.observe(seconds))

    def ended(self, task: Ended) -> None:
        def record(series: _Series) -> None:
            series.ended[task.state].inc()
            if task.state is TaskState.FAILED:
                facts = {"task_id": task.task_id, "attempts": task.attempts, "error_code": task.error_code}
                logger.warning("task failed permanently", extra=series.names._asdict() | facts)

        self._record(task.key, record)

    def _record(self, key: Key, record: Callable[[_Series], None]) -> None:
        series = self._series.get(key)
        if series is None:
            with self._lock:
                if len(self._waiting) < _WAITING_MAX:
                    self._waiting.append((key, record))
                    self.needs_names.set()
                    return
        record(series or self._unnamed)

    def name_waiting(self, look_up: Callable[[Collection[Key]], Mapping[Key, Names]]) -> None:
        """If `look_up` raises, the records keep waiting."""
        with self._lock:
            waiting = self._waiting.copy()
        if not waiting:
            return
        found = look_up({key for key, _record in waiting})
        if len(self._series) >= _CACHED_MAX:
            self._series.clear()
        for key, names in found.items():
            self._series[key] = _Series(names, self._labels(names))
        with self._lock:
            del self._waiting[: len(waiting)]
        for key, record in waiting:
            record(self._series.get(key, self._unnamed))

    def _labels(self, names: Names) -> Names:
        """Replaces the names that exceed a limit with `OTHER`. The application is the last to lose its name."""
        if not _admit(self._queues, (names.application, names.namespace, names.queue), QUEUES_NAMED):
            if not _admit(self._applications, (names.application,), APPLICATIONS_NAMED):
                return Names()
            names = names._replace(namespace=OTHER, queue=OTHER)
        return names if _admit(self._handlers, names, HANDLERS_NAMED) else names._replace(handler=OTHER)


def _admit(admitted: set[tuple[str, ...]], names: tuple[str, ...], limit: int) -> bool:
    if len(admitted) < limit:
        admitted.add(names)
    return names in admitted


recorder = Recorder()
