"""Skips rows on which this process's maintenance failed, with a growing backoff, so that they block no others."""

import time
from collections.abc import Hashable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

from django.db import DataError, Error, IntegrityError, connections

from tasks_app.databases.backend import backend_of
from tasks_app.databases.error_codes import ROLLED_BACK_CODES
from tasks_app.databases.transactions import DATABASE, CommitOutcomeUnknown, error_code, transaction_deadline
from tasks_app.observability import telemetry

LOCK_SECONDS_MAX: Final = 2.0
PAUSE_SECONDS_MAX: Final = 300.0
_DOUBLINGS_MAX: Final = 32  # Without a cap, the backoff would overflow a float after 1,024 failures.
KEPT_MAX: Final = 1000  # with more failures than this, single rows are not the cause


class FailureBackoff[T: Hashable]:
    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._failures: dict[T, tuple[int, float]] = {}  # id -> (consecutive failures, time until which it is skipped)

    def __contains__(self, item_id: T) -> bool:
        return item_id in self._failures

    def skipped(self) -> set[T]:
        now = time.monotonic()
        known = list(self._failures.items())
        for item_id, (_, until) in known:
            # If this process has not met the item again long after its pause ended, another server has dealt with it.
            if until + PAUSE_SECONDS_MAX < now:
                self.succeeded(item_id)
        return {item_id for item_id, (_, until) in known if until > now}

    def failed(self, item_id: T, error: BaseException, **names: Any) -> None:
        """Pauses the item, or raises `error` if the item is not its cause."""
        if not may_be_caused_by_a_row(error) or len(self._failures) >= KEPT_MAX:
            raise error
        count = self._failures.get(item_id, (0, 0.0))[0] + 1
        pause = min(PAUSE_SECONDS_MAX, 2.0 ** min(count, _DOUBLINGS_MAX) - 2)
        self._failures[item_id] = (count, time.monotonic() + pause)
        telemetry.due_change_failed(self._kind, error, failures=count, pause_seconds=pause, **names)

    def succeeded(self, item_id: T) -> None:
        self._failures.pop(item_id, None)


def short_lock_timeout() -> AbstractContextManager[None]:
    """Shortens lock waits, so that one tenant's held lock does not delay the others. SQLite has one lock for all."""
    if backend_of(connections[DATABASE]).dialect.has_single_writer:
        return nullcontext()
    return transaction_deadline(time.monotonic() + LOCK_SECONDS_MAX)


def is_lock_error(error: BaseException) -> bool:
    return isinstance(error, Error) and error_code(error) in ROLLED_BACK_CODES


def may_be_caused_by_a_row(error: BaseException) -> bool:
    if isinstance(error, Error):
        return is_lock_error(error) or isinstance(error, IntegrityError | DataError)
    return isinstance(error, Exception) and not isinstance(error, CommitOutcomeUnknown)
