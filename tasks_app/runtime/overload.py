"""Holds the state of overload that a node's throttle shares with the code below it.

Thread pools report processor time here; `orbit_project/serving/admission/throttle.py` reads it and sets the rest. In a
process without a throttle nothing is ever overloaded. docs/production/isolation.md says what tenants notice.
"""

from collections import deque
from collections.abc import Hashable
from enum import Enum


class Use(Enum):
    """What a caller uses processor time for. Each has a share of its own."""

    REQUESTS = "requests"
    RUNNING_TASKS = "running tasks"


processor_times: deque[tuple[Hashable, Use, float]] = deque(maxlen=10_000)  # caller, use, seconds

# The event loop stays late although busy callers are limited: backlogs are worked off more slowly.
is_heavy = False

# Callers, named only in heavy overload. Each set is replaced as a whole, so that any thread may read it.
throttled: frozenset[Hashable] = frozenset()  # with requests beyond their share
flooding: frozenset[Hashable] = frozenset()  # sending more than can wait: they get the least that keeps work moving
