"""Defines `Load`, through which a server's throttle and the lower layers exchange what they know about overload."""

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from enum import Enum
from typing import Final


class Use(Enum):
    REQUESTS = "requests"
    RUNNING_TASKS = "running tasks"


@dataclass(slots=True, eq=False)
class Load:
    """Thread pools append to `processor_times`. The throttle reads that, and sets the rest."""

    # Each measurement is a caller, what it used the time for, and the time.
    processor_times: deque[tuple[Hashable, Use, float]] = field(default_factory=lambda: deque(maxlen=10_000))

    # Whether the event loop still lags although busy callers are throttled. Periodic loops then pause between batches.
    is_heavy: bool = False

    # Two sets of callers, filled only in heavy overload. Each is replaced as a whole, so that any thread may read it.
    # The callers whose requests exceed their share. The thread pools give each of them only a few threads.
    throttled: frozenset[Hashable] = frozenset()
    # The callers that send more than can be queued. Sweeps, schedules and worker connections give them minimal service.
    flooding: frozenset[Hashable] = frozenset()


# The default outside a server, as in management commands. It is shared, so never pass it to a throttle, which writes.
UNLOADED: Final = Load()
