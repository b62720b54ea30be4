"""The task functions of the fleet workloads. `COMPARE_FUNCTIONS` is only set for those."""

import os
import time
from collections.abc import Callable

from bench.compare.programs.work import MEAN_SECONDS, record_start

NAMES = [f"fleet_{index}" for index in range(int(os.environ.get("COMPARE_FUNCTIONS", "0")))]
KEYS = int(os.environ.get("COMPARE_KEYS", "0"))
RETRIES = int(os.environ.get("COMPARE_RETRIES", "0"))


def name_of(number: int) -> str:
    return NAMES[number % len(NAMES)]


def perform(number: int) -> None:
    time.sleep(record_start(number, MEAN_SECONDS, spread=0.5))


def task_function(module: str, name: str) -> Callable[[int], None]:
    """Return a function that the module must export under that name."""

    def function(number: int) -> None:
        perform(number)

    function.__module__, function.__name__, function.__qualname__ = module, name, name
    return function


def slow_down_prefetching() -> None:
    """Orbit's worker prefetches only short tasks, so its periods must grow with the tasks of a slowed simulation."""
    from orbit_sdk.worker.session import offers  # The other systems must not load the SDK.

    for name in dir(offers):
        if "_SECONDS" in name:
            setattr(offers, name, getattr(offers, name) * int(os.environ["COMPARE_SLOWDOWN"]))
