"""Waiting for a condition with a deadline: the only way a test waits."""

import inspect
import time
from collections.abc import Callable

POLL_SECONDS_MIN, POLL_SECONDS_MAX = 0.005, 0.2
DEFAULT_TIMEOUT_SECONDS = 60.0


def eventually[T](
    predicate: Callable[[], T],
    timeout: float = DEFAULT_TIMEOUT_SECONDS,
    *,
    describe: Callable[[], object] | None = None,
) -> T:
    """The first truthy answer of `predicate`, asked again and again; AssertionError when `timeout` seconds are over.

    `describe` adds what was seen last to the failure.
    """
    begin = time.monotonic()
    while True:
        answer = predicate()
        if answer:
            return answer
        waited = time.monotonic() - begin
        if waited > timeout:
            seen = f"; seen last: {describe()!r}" if describe is not None else f"; answer: {answer!r}"
            try:
                wanted = inspect.getsource(predicate).strip()
            except OSError, TypeError:
                wanted = repr(predicate)
            raise AssertionError(f"not within {timeout} s: {wanted}{seen}")
        # Asking often costs a request or a query: the longer it has taken already, the more rarely.
        time.sleep(min(max(waited / 5, POLL_SECONDS_MIN), POLL_SECONDS_MAX))
