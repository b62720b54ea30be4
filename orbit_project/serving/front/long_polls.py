"""Holds long polls in the event loop, where waiting costs no thread.

A view that wants to wait answers at once with what it has and the header `X-Orbit-Wait`, which no client gets:

    {"kind": "task",   "task_id": "…",      "revision": 3,      "wait_ms": 12000}
    {"kind": "events", "namespace_id": "…", "position": 118,    "wait_ms": 12000, "since": 0}

`revision` or `position` is what the view saw. After a change, a timeout or a drain, `router.py` runs the request again,
with that object and `final` in the environ key `orbit.wait`. A final run answers without the header. Under plain WSGI,
the environ lacks `orbit.long_polls`, and nothing waits.
"""

import asyncio
import json
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from orbit_project.serving import server_limits, telemetry
from tasks_app import limits
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.runtime.threads import BoundedPool
from tasks_app.shares import may_take
from workers_app.poll_pace import PollPace

POLL_SECONDS = 0.25
QUIET_POLL_SECONDS = 1.0
_FAILURE_SLOWDOWN = 5

Key = tuple[str, str]


@dataclass(frozen=True)
class Wait:
    key: Key
    seen: int
    wait_ms: int
    document: Mapping[str, Any]  # the whole header


def parse_wait(text: str) -> Wait:
    document = json.loads(text)
    kind = document["kind"]
    id_field, seen_field = {"task": ("task_id", "revision"), "events": ("namespace_id", "position")}[kind]
    return Wait((kind, str(document[id_field])), int(document[seen_field]), int(document["wait_ms"]), document)


class LongPolls:
    """Holds requests until their keys change. Use it only from the event loop.

    Hints announce local changes. To notice those of other nodes, it periodically calls `changed(waits)`, which reads
    the database and returns the keys that have moved past what their waits have seen. A quiet node polls feeds less
    often, but not tasks, which can change without an event.
    """

    def __init__(
        self, pool: BoundedPool, changed: Callable[[Sequence[Wait]], set[Key]], pace: PollPace | None = None
    ) -> None:
        self._pace = pace or PollPace()
        self._timer = self._pace.timer()
        self._pool = pool
        self._changed = changed
        self._waiters: dict[Key, dict[asyncio.Event, Wait]] = {}
        self._held: Counter[str] = Counter()  # by caller
        self._poller: asyncio.Task[None] | None = None
        self._is_failing = False
        self._is_draining = False

    async def hold(self, wait: Wait, *, caller: str, arrived_at: float, seconds_min: float = 0) -> bool | None:
        """Waits until the key changes, the time runs out or the node drains.

        Returns True if the request's next run must be final, False after a change, and None if it cannot wait at all. A
        change ends the wait only after `seconds_min`, so that a busy feed does not rerun the request continuously.
        """
        began_at = time.monotonic()
        until = arrived_at + min(wait.wait_ms, limits.WAIT_MS_MAX) / 1000
        free_places = server_limits.LONG_POLLS_MAX - self._held.total()
        has_room = may_take(self._held[caller], free_places)
        if self._is_draining or not has_room or began_at >= until:
            return None
        woken = asyncio.Event()
        self._waiters.setdefault(wait.key, {})[woken] = wait
        self._held[caller] += 1
        self._timer.hurry()  # Ends the poller's long pause on a quiet server.
        if self._poller is None or self._poller.done():
            self._poller = asyncio.create_task(self._poll())
        try:
            async with asyncio.timeout_at(until):
                await woken.wait()
                await asyncio.sleep(began_at + seconds_min - time.monotonic())
        except TimeoutError:
            return True
        finally:
            self._held -= Counter([caller])
            del self._waiters[wait.key][woken]
            if not self._waiters[wait.key]:
                del self._waiters[wait.key]
        return self._is_draining

    def hint(self, hint: Hint) -> None:
        """Wakes the waits that a local commit concerns.

        A change between a view's read and its call of `hold` wakes nobody here, but the next poll finds it.
        """
        if self._waiters and hint.kind in (HintKind.TASK_CHANGED, HintKind.WORK_ADDED):
            self._wake(("task", hint.task_id), ("events", hint.namespace_id))

    def polled_ids(self, kind: str) -> list[str]:
        return [subject for its_kind, subject in self._waiters if its_kind == kind]

    def drain(self) -> None:
        self._is_draining = True
        self._wake(*self._waiters)

    def _wake(self, *keys: Key) -> None:
        for key in keys:
            for woken in self._waiters.get(key, ()):
                woken.set()

    async def _poll(self) -> None:
        await asyncio.sleep(POLL_SECONDS)
        while waits := [wait for waiters in self._waiters.values() for wait in waiters.values()]:
            error = None
            try:
                self._wake(*await self._pool.run(partial(self._changed, waits)))
            except Exception as failure:  # wakes no request; each still has its own timeout
                error = failure
            has_failed = error is not None
            if has_failed != self._is_failing:
                self._is_failing = has_failed
                telemetry.change_detection_status(error)
            await asyncio.sleep(POLL_SECONDS * (_FAILURE_SLOWDOWN if self._is_failing else 1))
            if self._pace.is_quiet and not self.polled_ids("task"):
                # This extends the pause above to QUIET_POLL_SECONDS in total.
                await self._timer.wait(POLL_SECONDS, quiet_seconds=QUIET_POLL_SECONDS - POLL_SECONDS)
