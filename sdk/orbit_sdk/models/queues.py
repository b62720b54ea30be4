"""Models of queues, their limits, their statistics and their workers."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Annotated, Any

from orbit_sdk.encoding.names import Id, Revision
from orbit_sdk.encoding.typed_json import Model, RawModel, ReadBy, TypeMismatch, read
from orbit_sdk.models.tasks import Waiting
from orbit_sdk.states import RetryPriority, TaskState

RATE_FORM = "STARTS/PERIOD with the unit ms, s, m, h or d (such as 5/s or 100/10m)"
_UNIT_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_RATE = re.compile(r"(?P<starts>\d{1,18})/(?P<count>\d{1,18})?(?P<unit>ms|[smhd])", re.ASCII)


@dataclass(frozen=True)
class StartRate(Model):
    """A rate limit: `starts` task starts per `per_ms` milliseconds, replenished evenly."""

    starts: int
    per_ms: int

    def as_json(self) -> dict[str, int]:
        return {"starts": self.starts, "per_ms": self.per_ms}


@dataclass(frozen=True)
class Queue(RawModel):
    """A queue. A limit of None means unlimited. The `key_` limits apply to each fairness key separately."""

    queue_id: Id
    name: str
    paused: bool
    revision: Revision
    created_at: datetime
    updated_at: datetime
    pause_reason: str | None = None
    max_unfinished: int | None = None
    max_running: int | None = None
    start_rate: StartRate | None = None
    weight: int = 1
    default_priority: int | None = None
    retry_priority: RetryPriority = RetryPriority.KEEP
    key_max_running: int | None = None
    key_start_rate: StartRate | None = None
    deleted_at: datetime | None = None
    held_until: datetime | None = None  # A snoozed task keeps the others from starting until then.


@dataclass(frozen=True)
class QueueKey(RawModel):
    """A fairness key of a queue. A limit of None means that the queue's limit for each key applies.

    `running` includes reserved tasks, which are assigned to a worker but have not started.
    `oldest_waiting_ms` is None if no task is ready.
    """

    key: str
    weight: int
    paused: bool
    ready: int
    running: int
    max_running: int | None = None
    start_rate: StartRate | None = None
    oldest_waiting_ms: int | None = None
    held_until: datetime | None = None  # A snoozed task keeps the others from starting until then.


def _numbers_by(key: Callable[[str], Any], value: Any) -> dict[Any, int]:
    """Read a JSON object of counts. Integer keys are priorities, and the most urgent comes first."""
    try:
        numbers = {key(name): number for name, number in read(dict[str, int], value, "").items()}
    except ValueError as error:
        raise TypeMismatch(f"is invalid: {error}") from None
    return dict(sorted(numbers.items(), reverse=True)) if key is int else numbers


@dataclass(frozen=True)
class QueueDepth(RawModel):
    """The due tasks of a queue that no worker holds, from `subscribe_events`. The most urgent priority is first."""

    queue_id: Id
    backlog_by_priority: Annotated[Mapping[int, int], ReadBy(partial(_numbers_by, int))]
    oldest_waiting_ms_by_priority: Annotated[Mapping[int, int], ReadBy(partial(_numbers_by, int))]


@dataclass(frozen=True)
class QueueStats(RawModel):
    """Queue statistics. Wait times are in milliseconds. A larger priority is more urgent.

    `start_budget` is the number of starts that the rate limit allows now. `head_waiting` says why the first task is
    waiting.
    """

    counts: Annotated[Mapping[TaskState, int], ReadBy(partial(_numbers_by, TaskState))]
    backlog_by_priority: Annotated[Mapping[int, int], ReadBy(partial(_numbers_by, int))]
    oldest_waiting_ms_by_priority: Annotated[Mapping[int, int], ReadBy(partial(_numbers_by, int))]
    running: int
    reserved: int
    start_budget: Mapping[str, Any] | None = None  # the number is under "left", beside "next_at"
    head_waiting: Waiting | None = None


def read_rate(text: str) -> StartRate | None:
    match = _RATE.fullmatch(text.strip())
    if match is None:
        return None
    return StartRate(int(match["starts"]), int(match["count"] or 1) * _UNIT_MS[match["unit"]])


def rate_text(rate: StartRate | None) -> str | None:
    if rate is None:
        return None
    unit = next(unit for unit, unit_ms in _UNIT_MS.items() if rate.per_ms % unit_ms == 0)
    return f"{rate.starts}/{rate.per_ms // _UNIT_MS[unit]}{unit}"


@dataclass(frozen=True)
class WorkerHandler:
    """A handler that a worker can run."""

    handler: str
    handler_version: str


@dataclass(frozen=True)
class ConnectedWorker(RawModel):
    """An item of `list_workers()`."""

    session_id: str
    worker_name: str
    node_id: str  #: The server that it is connected to
    sdk: str
    app_version: str  #: Empty if the worker reports none
    queues: tuple[str, ...]  #: Their names, as far as they are in the credential's scope
    handlers: tuple[WorkerHandler, ...]
    capacity: int  #: Its number of slots
    running: int  #: With prefetching, this can exceed `capacity`.
    draining: bool
    connected_at: datetime
