"""Makes room for urgent tasks in a STRICT namespace, by revoking reservations of sessions without free capacity."""

import asyncio
from collections.abc import Iterable

from django.conf import settings

from tasks_app.domain.core.claims import yields
from tasks_app.domain.core.claims.claims import ClaimRequest
from tasks_app.domain.core.sweeps import sweeps
from tasks_app.limits import YIELD_JITTER_RATIO
from tasks_app.runtime.hints import Hint
from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.runtime.threads import BoundedPool
from tasks_app.states import Policy
from workers_app.background import Background, logging_errors
from workers_app.claiming.dispatcher import Dispatcher
from workers_app.connections.session import Session
from workers_app.protocol.server_messages import RevokeReason


class Yields:
    """A *check* looks for waiting tasks that should replace a session's reservations. A session has one at a time."""

    def __init__(self, *, dispatcher: Dispatcher, pool: BoundedPool, load: Load = UNLOADED) -> None:
        self._load = load
        self._dispatcher = dispatcher
        self._pool = pool
        self._background = Background()
        self._checking: set[Session] = set()
        self._check_again: set[Session] = set()

    def work_added(self, hint: Hint, sessions: Iterable[Session]) -> None:
        """Checks the sessions that could run the hint's new task, and have a less urgent reservation.

        If the hint's `handler_ref` is 0, the handler is unknown, so any session may have it.
        """
        for session in sessions:
            claimant = session.offers.claimant
            if claimant.policy is not Policy.STRICT:
                return  # All these sessions are in one namespace, so none of them is STRICT.
            if hint.queue_id not in claimant.queue_ids:
                continue
            if hint.handler_ref and hint.handler_ref not in claimant.handler_refs:
                continue
            reservations = session.offers.reservations_that_could_yield()
            if any(_may_replace(hint.priority, reservation.priority) for reservation in reservations):
                self._check(session)

    def scan(self, sessions: Iterable[Session]) -> None:
        """Checks every session, because urgent work may have been accepted on another server."""
        for session in sessions:
            if session.offers.reservations_that_could_yield():
                self._check(session)

    def _check(self, session: Session) -> None:
        if session in self._checking:
            self._check_again.add(session)
        else:
            self._checking.add(session)
            self._background.spawn(self._run_check(session))

    async def _run_check(self, session: Session) -> None:
        # An error is only logged, because the next scan checks again. If the transaction committed despite it, the
        # session drops the yielded reservations when their leases expire.
        await logging_errors(self._make_room(session), "yield")
        self._checking.remove(session)
        if session in self._check_again:
            self._check_again.remove(session)
            self.scan([session])

    async def _make_room(self, session: Session) -> None:
        claimant, unstarted = session.offers.claimant, session.offers.reservations_that_could_yield()
        if not unstarted:
            return
        refs = [attempt.as_ref(claimant.namespace_id) for attempt in reversed(unstarted)]  # oldest first
        # How many more urgent tasks the worker may take. It is None without `normal_reserved_slots`.
        free_urgent_slots = session.offers.free_urgent_slots
        limit = min(len(refs), settings.ORBIT.claim_batch)
        urgent_tasks_max = urgent_limit(free_urgent_slots, [attempt.priority for attempt in unstarted])
        # This selects the waiting tasks to compare with the reservations. The check does not claim them.
        request = ClaimRequest(claimant, claimant.queue_ids, limit, urgent_tasks_max)
        yielded = await self._pool.run(
            lambda: yields.yield_reservations(request, refs, free_urgent_slots=free_urgent_slots),
            key=claimant.application_id,
        )
        for reservation in yielded:
            session.on_attempt_revoked(reservation.attempt_id, RevokeReason.YIELDED)
        if yielded:
            self._background.spawn(self._requeue_after_delay(claimant.application_id), "requeueing yielded tasks")
            self._dispatcher.work_found(claimant.queue_ids)

    async def _requeue_after_delay(self, application_id: str) -> None:
        """Makes yielded tasks claimable as soon as their short delay ends, without waiting for maintenance."""
        await asyncio.sleep(settings.ORBIT.yield_delay_ms * (1 + YIELD_JITTER_RATIO) / 1000)
        await self._pool.run(lambda: sweeps.sweep_due(self._load), key=application_id)


def _may_replace(new_priority: int | None, reserved_priority: int) -> bool:
    """Whether a new task is urgent enough to replace a reservation. An unknown priority counts as enough."""
    return new_priority is None or new_priority - reserved_priority >= settings.ORBIT.yield_min_delta


def urgent_limit(free_urgent_slots: int | None, unstarted: Iterable[int]) -> int | None:
    """Returns how many urgent tasks a check must read, given the priorities of the reservations.

    An urgent task needs a free urgent slot, or the place of an urgent reservation. A check reads only a few tasks, the
    most urgent first. If it read urgent ones that cannot be placed, it might never reach the normal tasks for which the
    worker keeps slots. None means no limit.
    """
    if free_urgent_slots is None:
        return None
    return free_urgent_slots + sum(priority > 0 for priority in unstarted)
