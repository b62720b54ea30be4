"""Lets a coroutine wait for a task by polling. Each check occupies a thread, but the pauses between checks do not."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable

from orbit_sdk.client import slot_waits
from orbit_sdk.client.repeating import OUTAGE_SECONDS_MAX, OVERRUN_SECONDS_MAX, RetryBackoff, poll_pauses
from orbit_sdk.client.restarts import without_retries
from orbit_sdk.errors import ConnectionLost, OrbitError, WaitTimeout, whole_wait_timeout


async def poll_task[T](task_id: str, check: Callable[[], Awaitable[T]], seconds: float | None) -> T:
    """Call `check` until it returns, for up to `seconds`. It must raise WaitTimeout while the task is unfinished."""
    deadline = math.inf if seconds is None else time.monotonic() + seconds
    outage: RetryBackoff | None = None
    pauses = poll_pauses(longest=1.0)
    while True:
        try:
            return await _check_in_time(task_id, check, None if seconds is None else deadline - time.monotonic())
        except WaitTimeout as error:
            if seconds is not None and time.monotonic() >= deadline:
                raise whole_wait_timeout(error, seconds) from None
            slot_waits.warn_if_in_task(seconds)
            outage = None
            pause = next(pauses)
        except OrbitError as error:
            outage = outage or RetryBackoff(OUTAGE_SECONDS_MAX if seconds is None else deadline - time.monotonic())
            pause = outage.delay_after(error)  # This raises `error` if it is final, or the time is up.
        await asyncio.sleep(min(pause, deadline - time.monotonic()))


async def _check_in_time[T](task_id: str, check: Callable[[], Awaitable[T]], seconds_left: float | None) -> T:
    limit = asyncio.timeout(None if seconds_left is None else max(seconds_left, OVERRUN_SECONDS_MAX))
    try:
        async with limit:
            # The blocking client's own retries would sleep in a thread that other coroutines need.
            with without_retries():
                return await check()
    except TimeoutError:
        if limit.expired():
            raise ConnectionLost(f"no response about task {task_id} before the timeout") from None
        raise
