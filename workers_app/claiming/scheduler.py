"""Decides which worker gets to claim tasks next, so that no tenant can crowd out another.

A server runs only a few claims at once, and shares them by this rule: tenants take turns, each tenant's queues take
turns, and each queue serves its workers in the order in which they asked. A tenant gains no turns by having more queues
or workers.

For example, the tenant `shop` has the workers A and B on its queue `mail`, and C on its queue `pdf`. The tenant `blog`
has only the worker D. If every queue has a backlog and the server runs one claim at a time, the order is:

    tenant   shop   blog    shop   blog    shop   blog    shop   blog
    queue    mail   posts   pdf    posts   mail   posts   pdf    posts
    worker   A      D       C      D       B      D       C      D

In the code, a tenant is an *application* and a worker is a *connection*.
"""

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from itertools import count

from tasks_app.limits import EMPTY_ANSWERS_MAX
from tasks_app.rules.attempt_items import Claimant
from workers_app.claiming.pacing import Pacer
from workers_app.claiming.rounds import Announced, ApplicationRoundRobin, Connection, Pacing, RequestState, Waitlist
from workers_app.claiming.waitlists import Location, PendingRequests, Waitlists


@dataclass(frozen=True, slots=True)
class SchedulerLimits:
    claims_at_once: int = 4
    requests_max: int = 128  # waiting and running together
    claims_per_cycle: int = 4  # speculative claims of one connection
    tasks_per_claim_max: int = 32
    cycle_seconds: float = 1.0
    empty_answers_max: int = EMPTY_ANSWERS_MAX  # how many waitlists can be suspended at once
    # Under WORK, a claim is speculative only if no work is expected. Under LITERAL, every claim is.
    pacing: Pacing = Pacing.WORK


@dataclass(frozen=True, slots=True)
class ClaimTurn:
    """One claim to run now, for at most `limit` tasks of one queue (AGED) or of several queues (STRICT)."""

    number: int
    connection_id: Hashable
    claimant: Claimant
    queue_ids: tuple[str, ...]
    limit: int
    urgent_limit: int | None
    is_speculative: bool
    free_slots: int


@dataclass(frozen=True, slots=True)
class Occupancy:
    waiting: int
    running: int
    unqueued: int
    empty_answers: int  # the suspended waitlists


class ClaimScheduler:
    """Turns the workers' requests for tasks into a fair sequence of claims. It does no I/O, and is not thread-safe.

    The caller reports `request` and `announce_work`, and asks `take_turns` for the claims to run. It must end each with
    `claim_committed` or `claim_failed`. Times are in monotonic seconds. All connections are scanned only at the start
    of a cycle and when `requests_max` is reached.
    """

    def __init__(self, limits: SchedulerLimits | None = None) -> None:
        self.limits = limits = limits or SchedulerLimits()
        self._round_robin = ApplicationRoundRobin()
        self._pacer = Pacer(limits.pacing, cycle_seconds=limits.cycle_seconds, claims_per_cycle=limits.claims_per_cycle)
        self._waitlists = Waitlists(self._round_robin, self._pacer, suspended_max=limits.empty_answers_max)
        self._requests = PendingRequests(self._waitlists, self._pacer, pending_max=limits.requests_max)
        self._connections: dict[Hashable, Connection] = {}
        self._running: dict[int, tuple[Connection, Waitlist]] = {}  # by the number of the turn
        self._turn_numbers = count(1)
        self._is_shut_down = False

    def register(self, connection_id: Hashable, claimant: Claimant) -> None:
        if connection_id in self._connections:
            raise ValueError(f"connection {connection_id!r} is already registered")
        application = self._round_robin.application(claimant.application_id)
        application.connection_count += 1
        membership = self._waitlists.add_member(application, claimant)
        self._connections[connection_id] = Connection(connection_id, claimant, application, membership)

    def unregister(self, connection_id: Hashable) -> None:
        """Removes a connection. A close may be reported twice. A running claim counts until its end is reported."""
        connection = self._connections.pop(connection_id, None)
        if connection is None:
            return
        connection.free_capacity = 0
        self._requests.withdraw(connection)
        self._waitlists.remove_member(connection.membership)
        connection.application.connection_count -= 1
        self._round_robin.drop_if_unused(connection.application)
        self._requests.admit_unqueued()

    def set_silent(self, connection_id: Hashable, *, is_silent: bool) -> None:
        """Moves the connection to the waitlists of silent workers, or back.

        Work is not announced to those waitlists, so that other workers claim it first.
        """
        connection = self._connections[connection_id]
        previous = connection.membership
        connection.membership = self._waitlists.add_member(
            connection.application, connection.claimant, is_silent=is_silent
        )
        if connection.state in (RequestState.WAITING, RequestState.PACED):
            self._waitlists.rejoin(connection)
        self._waitlists.remove_member(previous)

    def set_reserve(self, connection_id: Hashable, reserve: int) -> None:
        self._connections[connection_id].reserve = reserve

    def set_throttled(self, application_id: str, *, is_throttled: bool) -> None:
        application = self._round_robin.applications.get(application_id)
        if application is not None:
            application.is_throttled = is_throttled
            self._round_robin.refresh_application(application)

    def request(
        self, connection_id: Hashable, capacity: int, now: float, *, urgent_capacity: int | None = None
    ) -> None:
        """Replaces the connection's request, which is repeated for as long as it has capacity. 0 withdraws it."""
        if capacity < 0:
            raise ValueError("capacity must not be negative")
        self._advance_cycle(now)
        connection = self._connections[connection_id]
        if capacity > connection.free_capacity:
            connection.capacity_grew_since_claim = True  # After a full claim, more work is then expected.
        connection.free_capacity = capacity
        connection.urgent_capacity = urgent_capacity
        if self._is_shut_down or connection.state is RequestState.RUNNING:
            return
        if capacity == 0:
            self._requests.withdraw(connection)
            self._requests.admit_unqueued()
        elif connection.state is RequestState.IDLE:
            self._requests.add(connection)
        elif connection.state is not RequestState.UNQUEUED:
            is_no_longer_paced = connection.state is RequestState.PACED and not self._pacer.is_paced(connection)
            if is_no_longer_paced or connection.waitlists != connection.eligible_waitlists:
                self._waitlists.rejoin(connection)

    def take_turns(self, now: float, running_attempts: Mapping[str, int] | None = None) -> list[ClaimTurn]:
        """Begins the due claims, and returns them.

        `running_attempts` counts the attempts of each application. Among the applications that have yet to take their
        turn in the current round, the one with the fewest goes first.
        """
        self._advance_cycle(now)
        turns: list[ClaimTurn] = []
        while self._is_claim_due():
            waitlist, connection = self._round_robin.first(running_attempts or {})
            turns.append(self._begin_turn(waitlist, connection))
        return turns

    def take_turn_of(
        self, connection_id: Hashable, capacity: int, now: float, running_attempts: Mapping[str, int] | None = None
    ) -> ClaimTurn | None:
        """Begins a claim for this connection with `capacity`, if the next turn would be its own anyway.

        This is for a claim that can be lent a transaction. Otherwise it returns None, and leaves the request as it was.
        """
        connection = self._connections[connection_id]
        if connection.state is RequestState.RUNNING or self._is_shut_down:
            return None
        previous_capacity = connection.free_capacity
        self.request(connection_id, capacity, now, urgent_capacity=connection.urgent_capacity)
        if self._is_claim_due():
            waitlist, next_connection = self._round_robin.first(running_attempts or {})
            if next_connection is connection:
                return self._begin_turn(waitlist, connection)
        self.request(connection_id, previous_capacity, now, urgent_capacity=connection.urgent_capacity)
        return None

    def take_turn_for_new_task(self, queue_id: str, handler_ref: int, now: float) -> ClaimTurn | None:
        """Returns the claim that a new task would cause, if it is for a free slot and would overtake no other claim."""
        self._advance_cycle(now)
        if self._round_robin.has_servable_request or len(self._running) >= self.limits.claims_at_once:
            return None
        waitlists = self._waitlists.of_queue(queue_id)
        if not any(handler_ref in waitlist.key.handler_refs and waitlist.has_idle_connection for waitlist in waitlists):
            return None
        self.announce_work(queue_id=queue_id, handler_ref=handler_ref)
        waitlist, connection = self._round_robin.first(running_attempts={})
        return self._begin_turn(waitlist, connection)

    def _is_claim_due(self) -> bool:
        return self._round_robin.has_servable_request and len(self._running) < self.limits.claims_at_once

    def _begin_turn(self, waitlist: Waitlist, connection: Connection) -> ClaimTurn:
        self._round_robin.take(waitlist)
        is_speculative = self._pacer.is_speculative(connection, waitlist)
        if is_speculative:
            self._pacer.count_speculative_claim(connection)
        limit = self._task_limit(waitlist, connection)
        urgent_capacity = connection.urgent_capacity
        turn = ClaimTurn(
            number=next(self._turn_numbers),
            connection_id=connection.id,
            claimant=connection.claimant,
            queue_ids=waitlist.key.queue_ids,
            limit=limit,
            urgent_limit=None if urgent_capacity is None else min(urgent_capacity, limit),
            is_speculative=is_speculative,
            free_slots=connection.free_slots,
        )
        waitlist.claim_began()
        self._waitlists.leave(connection)
        connection.capacity_grew_since_claim = False
        connection.state = RequestState.RUNNING
        self._running[turn.number] = (connection, waitlist)
        return turn

    def _task_limit(self, waitlist: Waitlist, connection: Connection) -> int:
        """Returns how many tasks the claim may take.

        While tasks are scarce, a worker must not keep one in its reserve while another has a free slot.
        """
        limit = min(connection.free_capacity, self.limits.tasks_per_claim_max)
        are_tasks_scarce = not connection.last_claim_was_full
        has_slots_and_reserve = connection.free_slots and connection.reserve
        if are_tasks_scarce and has_slots_and_reserve and waitlist.has_free_slot_besides(connection):
            return min(limit, connection.free_slots)
        return limit

    def claim_committed(
        self,
        turn: ClaimTurn,
        claimed: int,
        now: float,
        *,
        exhausted: bool = False,
        needs_free_slot: bool = False,
        left_to_others: bool = False,
    ) -> None:
        """Records a claim, and suspends its waitlist if another would find nothing.

        `needs_free_slot` means that the next task is too slow to prefetch. The urgent capacity shrinks as if all the
        tasks were urgent, so correct it with `request`.
        """
        self._require_running(turn)
        if not 0 <= claimed <= turn.limit:
            raise ValueError(f"claimed {claimed} of at most {turn.limit}")
        self._advance_cycle(now)
        connection, waitlist = self._running.pop(turn.number)
        connection.last_claim_was_full = claimed == turn.limit
        connection.subtract_capacity(claimed)
        waitlist.claim_ended(was_full=connection.last_claim_was_full, left_to_others=left_to_others)

        # A claim that stopped because the next task needs a free slot can go on if this worker or another has one.
        slot_became_free = needs_free_slot and (connection.free_slots or waitlist.has_free_slot_besides(connection))
        found_nothing_more = claimed == 0 or exhausted
        # The claim may have missed work that was announced while it ran.
        is_up_to_date = waitlist.announced_since_claim is Announced.NOTHING
        still_exists = waitlist.member_count > 0
        if slot_became_free or waitlist.another_may_take_left_tasks:
            waitlist.expects_work = True
        elif found_nothing_more and is_up_to_date and still_exists:
            self._waitlists.suspend(waitlist)
        self._end_turn(waitlist, connection)

    def claim_failed(self, turn: ClaimTurn, now: float) -> None:
        """Ends a claim. The connection polls again only in the next cycle, to spare a struggling database."""
        self._require_running(turn)
        self._advance_cycle(now)
        connection, waitlist = self._running.pop(turn.number)
        connection.last_claim_was_full = False
        waitlist.claim_ended(was_full=False, left_to_others=False)
        self._pacer.use_up_claims(connection)
        self._end_turn(waitlist, connection)

    def _require_running(self, turn: ClaimTurn) -> None:
        if turn.number not in self._running:
            raise ValueError(f"claim {turn.number} is not running")

    def _end_turn(self, waitlist: Waitlist, connection: Connection) -> None:
        self._round_robin.refresh([waitlist])
        self._round_robin.ended(connection.application)
        self._requests.complete(connection)
        self._requests.admit_unqueued()
        if connection.free_capacity and not self._is_shut_down:
            self._requests.add(connection)

    def announce_work(
        self,
        *,
        queue_id: str | None = None,
        namespace_id: str | None = None,
        application_id: str | None = None,
        handler_ref: int | None = None,
        resource_key: bool = False,
        is_certain: bool = True,
    ) -> None:
        """Resumes the waitlists that may have work now, and keeps their running claims from suspending them again.

        Each argument narrows down the waitlists. With `resource_key`, only those whose workers accept tasks with a
        resource key are resumed. The next claim is speculative unless the work `is_certain`.
        """
        locations: list[Location] = []
        if queue_id is not None:
            locations.append(("queue", queue_id))
        if namespace_id is not None:
            locations.append(("namespace", namespace_id))
        if application_id is not None:
            locations.append(("application", application_id))
        self._waitlists.announce_work(
            locations, handler_ref=handler_ref, resource_key=resource_key, is_certain=is_certain
        )

    def suspended_queues(self) -> set[str]:
        return {queue_id for waitlist in self._waitlists.suspended for queue_id in waitlist.key.queue_ids}

    def unpolled_queues(self) -> frozenset[str]:
        """Returns the queues that cannot be polled in this cycle only because their connections are paced."""
        if self.limits.pacing is Pacing.LITERAL:
            return frozenset()
        return frozenset(queue_id for waitlist in self._waitlists.unpolled() for queue_id in waitlist.key.queue_ids)

    def next_wake_up(self, now: float) -> float | None:
        """Returns when to call `take_turns` if nothing else happens, or None if no connection has a request."""
        if self._is_claim_due():
            return now
        if self._requests.pending or self._requests.unqueued:
            return self._pacer.next_cycle_at
        return None

    def shut_down(self) -> None:
        """Gives no more turns. The ends of running claims must still be reported."""
        self._is_shut_down = True
        for connection in (*self._requests.pending, *self._requests.unqueued):
            self._requests.withdraw(connection)

    @property
    def occupancy(self) -> Occupancy:
        return Occupancy(
            waiting=len(self._requests.pending) - len(self._running),
            running=len(self._running),
            unqueued=len(self._requests.unqueued),
            empty_answers=len(self._waitlists.suspended),
        )

    def _advance_cycle(self, now: float) -> None:
        is_new_cycle = self._pacer.advance(now)
        if is_new_cycle:
            self._waitlists.begin_cycle()
            self._requests.admit_unqueued()
