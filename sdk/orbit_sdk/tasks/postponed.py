"""Keeps one item's error from blocking the items behind it, when a worker enqueues follow-up tasks.

An *item* is one follow-up task to enqueue. If that fails, the item is set aside and retried later.
"""

import logging
import time
from collections.abc import Callable
from typing import NamedTuple

from orbit_sdk.errors import Exhausted, OutcomeUnknown, Unauthenticated, Unavailable

_log = logging.getLogger("orbit_sdk.settled")
LONGEST_DELAY_SECONDS = 300.0
# These errors are not caused by the item: they pass by themselves, or affect all items alike. So they are raised to the
# caller, and postpone nothing.
_GENERAL_ERRORS = (OutcomeUnknown, Unavailable, Unauthenticated, Exhausted)


class _Item(NamedTuple):
    enqueue: Callable[[], None]
    delay: float
    due_at: float
    error_class: type[Exception]  # of the latest attempt


class Postponed:
    """The follow-up tasks that could not be enqueued, which are retried at growing intervals.

    They are only in memory. So while there are any, the owner must not save its position in the event feed, or a crash
    would lose them. `check_health` is called after an error, and raises if the cause is an outage of something that
    every item needs.
    """

    def __init__(self, check_health: Callable[[], object] = lambda: None) -> None:
        self._check_health = check_health
        self._items: dict[str, _Item] = {}

    def __bool__(self) -> bool:
        return bool(self._items)

    def __contains__(self, name: str) -> bool:
        return name in self._items

    def attempt(self, name: str, enqueue: Callable[[], None]) -> bool:
        """Call `enqueue`, which must be safe to repeat, and return whether it succeeded. Logs show `name`."""
        earlier = self._items.get(name)
        try:
            enqueue()
        except _GENERAL_ERRORS:
            raise
        except Exception as error:
            self._check_health()
            delay = 0.0 if earlier is None else min(2 * earlier.delay + 1, LONGEST_DELAY_SECONDS)
            self._items[name] = _Item(enqueue, delay, time.monotonic() + delay, type(error))
            if earlier is None or earlier.error_class is not type(error):
                _log.exception("The %s cannot be enqueued, and will be retried.", name)
            return False
        if self._items.pop(name, None) is not None:
            _log.warning("The %s is no longer postponed.", name)
        return True

    def retry_due(self) -> None:
        for name, item in list(self._items.items()):
            if item.due_at <= time.monotonic():
                self.attempt(name, item.enqueue)
