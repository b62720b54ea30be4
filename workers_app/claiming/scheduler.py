"""Decides which worker gets to claim tasks next, so that no tenant can crowd out another.

A *claim* is a database transaction that reserves tasks for one worker. A server runs only a few at once, and shares
them by this rule: tenants take turns, each tenant's queues take turns, and each queue serves its workers in the order
in which they asked. A tenant gains no turns by having more queues or workers.

For example, the tenant `shop` has the workers A and B on its queue `mail`, and C on its queue `pdf`. The tenant `blog`
has only the worker D. If every queue has a backlog and the server runs one claim at a time, the order is:

    tenant   shop   blog    shop   blog    shop   blog    shop   blog
    queue    mail   posts   pdf    posts   mail   posts   pdf    posts
    worker   A      D       C      D       B      D       C      D

In the code, a tenant is an *application* and a worker is a *connection*. The scheduler has four parts:

    pending_requests.py   admits a connection's request for tasks, unless the server has too many.
    waitlists.py          lines the request up with similar ones, and suspends them all while there is no work.
    pacing.py             limits the speculative claims, for which no work is expected, in each polling cycle.
    rounds.py             keeps the order of turns among the requests that can be served.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Literal

from tasks_app.limits import EMPTY_ANSWERS_MAX
from tasks_app.rules.attempt_items import Claimant
from tasks_app.states import Policy
from workers_app.claiming.rounds import (
    Announced,
    Application,
    ApplicationRoundRobin,
    Connection,
    Membership,
    Pacing,
    RequestState,
    Waitlist,
    WaitlistKey,
)


class Pacer:
    """Counts the cycles, and each connection's speculative claims in the current one."""

    def __init__(self, pacing: Pacing, *, cycle_seconds: float, claims_per_cycle: int) -> None:
        self.pacing = pacing
        self.cycle = 0
        self._cycle_seconds = cycle_seconds
        self._claims_per_cycle = claims_per_cycle
        self._cycle_began: float | None = None

    def advance(self, now: float) -> bool:
        """Moves on to the cycle that contains `now`, and returns whether that is a new one."""
        if self._cycle_began is None:
            self._cycle_began = now
        cycles = int((now - self._cycle_began) // self._cycle_seconds)
        if cycles < 1:
            return False
        self._cycle_began += cycles * self._cycle_seconds
        self.cycle += cycles
        return True

    @property
    def next_cycle_at(self) -> float | None:
        """When the next cycle begins, or None before the first call of `advance`."""
        if self._cycle_began is None:
            return None
        return self._cycle_began + self._cycle_seconds

    def is_speculative(self, connection: Connection, waitlist: Waitlist) -> bool:
        """Whether the connection's claim for this waitlist would count towards its limit."""
        if self.pacing is Pacing.LITERAL:
            return True
        return not (waitlist.expects_work or connection.has_backlog)

    def is_paced(self, connection: Connection) -> bool:
        """Whether the connection has used up this cycle's claims, and has no reason to expect more tasks."""
        if connection.speculative_claims_cycle != self.cycle or connection.speculative_claims < self._claims_per_cycle:
            return False
        return self.pacing is Pacing.LITERAL or not connection.has_backlog

    def count_speculative_claim(self, connection: Connection) -> None:
        if connection.speculative_claims_cycle != self.cycle:
            connection.speculative_claims_cycle = self.cycle
            connection.speculative_claims = 0
        connection.speculative_claims += 1

    def use_up_claims(self, connection: Connection) -> None:
        """Leaves the connection no speculative claims for the rest of this cycle."""
        connection.speculative_claims_cycle = self.cycle
        connection.speculative_claims = self._claims_per_cycle


Location = tuple[Literal["queue", "namespace", "application"], str]  # where work is announced, with the id


class Waitlists:
    """All waitlists of a server. It tells the round robin whenever it changes which of them can be served."""

    def __init__(self, round_robin: ApplicationRoundRobin, pacer: Pacer, *, suspended_max: int) -> None:
        self._round_robin = round_robin
        self._pacer = pacer
        self._suspended_max = suspended_max
        self._by_key: dict[WaitlistKey, Waitlist] = {}
        self._by_location: dict[Location, dict[Waitlist, None]] = {}
        self._paced: dict[Connection, None] = {}
        self._tickets = count(1)  # They give the order in which connections joined.
        self.suspended: OrderedDict[Waitlist, None] = OrderedDict()  # least recently used first

    # -- Members: a waitlist exists for as long as a registered connection may wait on it

    def add_member(self, application: Application, claimant: Claimant, *, is_silent: bool = False) -> Membership:
        """Returns the waitlists on which this claimant may wait, and keeps them until `remove_member` is called.

        In a STRICT namespace one claim covers all of the worker's queues, so they share a waitlist. In an AGED
        namespace each queue has its own, and no task is urgent.
        """
        handler_refs = frozenset(claimant.handler_refs)  # The keys share this set, because it may have thousands.

        def add_to(queue_ids: tuple[str, ...], *, takes_urgent: bool) -> Waitlist:
            namespace_id, resource_keys = claimant.namespace_id, claimant.resource_keys
            key = WaitlistKey(namespace_id, queue_ids, handler_refs, resource_keys, takes_urgent, is_silent)
            waitlist = self._get_or_create(application, key)
            waitlist.member_count += 1
            return waitlist

        if claimant.policy == Policy.STRICT:
            all_queues = tuple(sorted(claimant.queue_ids))
            return Membership(
                for_any_task=(add_to(all_queues, takes_urgent=True),),
                for_normal_tasks=(add_to(all_queues, takes_urgent=False),),
            )
        distinct_queues = dict.fromkeys(claimant.queue_ids)
        return Membership(for_any_task=tuple(add_to((queue_id,), takes_urgent=True) for queue_id in distinct_queues))

    def remove_member(self, membership: Membership) -> None:
        """Undoes `add_member`, and deletes the waitlists that have no other member."""
        for waitlist in (*membership.for_any_task, *membership.for_normal_tasks):
            waitlist.member_count -= 1
            if not waitlist.member_count:
                self._delete(waitlist)

    def _get_or_create(self, application: Application, key: WaitlistKey) -> Waitlist:
        waitlist = self._by_key.get(key)
        if waitlist is None:
            queue = self._round_robin.queue(application, (key.namespace_id, key.queue_ids))
            queue.waitlist_count += 1
            waitlist = self._by_key[key] = Waitlist(key, queue, self._pacer.pacing)
            for location in _locations_of(waitlist):
                self._by_location.setdefault(location, {})[waitlist] = None
        return waitlist

    def _delete(self, waitlist: Waitlist) -> None:
        self._resume(waitlist)
        del self._by_key[waitlist.key]
        for location in _locations_of(waitlist):
            del self._by_location[location][waitlist]
            if not self._by_location[location]:
                del self._by_location[location]
        queue = waitlist.queue
        queue.waitlist_count -= 1
        if not queue.waitlist_count:
            del queue.application.queues[queue.key]

    # -- Waiting

    def join(self, connection: Connection) -> None:
        """Puts the connection at the end of its waitlists."""
        is_paced = self._pacer.is_paced(connection)
        connection.state = RequestState.PACED if is_paced else RequestState.WAITING
        connection.waitlists = connection.eligible_waitlists
        ticket = next(self._tickets)
        if is_paced:
            self._paced[connection] = None
        for waitlist in connection.waitlists:
            tickets = waitlist.paced if is_paced else waitlist.waiting
            tickets[connection] = ticket
            if waitlist.is_suspended:
                self.suspended.move_to_end(waitlist)
        self._round_robin.refresh(connection.waitlists)

    def leave(self, connection: Connection) -> None:
        """Takes the connection off its waitlists."""
        waitlists, connection.waitlists = connection.waitlists, ()
        self._paced.pop(connection, None)
        for waitlist in waitlists:
            waitlist.waiting.pop(connection, None)
            waitlist.paced.pop(connection, None)
        self._round_robin.refresh(waitlists)

    def rejoin(self, connection: Connection) -> None:
        """Puts a waiting connection at the end again, because it belongs on other waitlists or is no longer paced."""
        self.leave(connection)
        self.join(connection)

    def of_queue(self, queue_id: str) -> Iterable[Waitlist]:
        """Returns the waitlists that an announcement of work in this queue reaches."""
        return self._by_location.get(("queue", queue_id), {})

    def unpolled(self) -> list[Waitlist]:
        """Returns the waitlists that may have work, but that nobody polls because all their connections are paced."""
        with_paced = {waitlist for connection in self._paced for waitlist in connection.waitlists}
        return [waitlist for waitlist in with_paced if not waitlist.is_suspended and waitlist.first() is None]

    # -- Suspending and resuming

    def suspend(self, waitlist: Waitlist) -> None:
        """Suspends the waitlist, which the caller then refreshes. If too many are suspended, another one resumes."""
        waitlist.is_suspended = True
        waitlist.claims_that_left_tasks = 0
        self.suspended[waitlist] = None
        if len(self.suspended) > self._suspended_max:
            least_recently_used = next(iter(self.suspended))
            self._resume(least_recently_used)
            self._round_robin.refresh([least_recently_used])

    def announce_work(
        self, locations: Sequence[Location], *, handler_ref: int | None, resource_key: bool, is_certain: bool
    ) -> None:
        """Resumes the waitlists that are in all of `locations` and could run the task. The narrowest must be first."""
        candidates = self._by_location.get(locations[0], {}) if locations else self._by_key.values()
        for waitlist in tuple(candidates):
            if waitlist.is_aware_of_work:  # This is common, because a batch announces each of its tasks.
                continue
            if handler_ref is not None and handler_ref not in waitlist.key.handler_refs:
                continue
            if resource_key and not waitlist.key.resource_keys:
                continue
            if not set(locations).issubset(_locations_of(waitlist)):
                continue
            if is_certain:
                waitlist.announced_since_claim = Announced.CERTAIN_WORK
                waitlist.expects_work = True
            elif waitlist.announced_since_claim is Announced.NOTHING:
                waitlist.announced_since_claim = Announced.POSSIBLE_WORK
            self._resume(waitlist)
            self._round_robin.refresh([waitlist])

    def begin_cycle(self) -> None:
        """Lets every suspended waitlist and every paced connection poll again."""
        suspended = tuple(self.suspended)
        for waitlist in suspended:
            self._resume(waitlist)
        self._round_robin.refresh(suspended)
        for connection in tuple(self._paced):
            self.rejoin(connection)

    def _resume(self, waitlist: Waitlist) -> None:
        waitlist.is_suspended = False
        self.suspended.pop(waitlist, None)


def _locations_of(waitlist: Waitlist) -> Iterator[Location]:
    """Yields the queues, namespace and application whose announcements reach the waitlist.

    The waitlists of silent workers have none, so they poll only once per cycle.
    """
    if waitlist.key.is_silent:
        return
    for queue_id in waitlist.key.queue_ids:
        yield "queue", queue_id
    yield "namespace", waitlist.key.namespace_id
    yield "application", waitlist.queue.application.name


class PendingRequests:
    """Admits requests to the waitlists. A connection has at most one request, so it stands for its request here."""

    def __init__(self, waitlists: Waitlists, pacer: Pacer, *, pending_max: int) -> None:
        self._waitlists = waitlists
        self._pacer = pacer
        self._pending_max = pending_max
        self.pending: dict[Connection, None] = {}
        self.unqueued: OrderedDict[Connection, int] = OrderedDict()  # with the cycle in which it was turned away

    def add(self, connection: Connection) -> None:
        """Admits a new request, unless an unqueued one has to go first or there is no room."""
        if not self._is_unqueued_request_due() and self._make_room():
            self._admit(connection)
        else:
            self._turn_away(connection)

    def admit_unqueued(self) -> None:
        """Admits the requests that were turned away in an earlier cycle, oldest first, while there is room."""
        while self._is_unqueued_request_due() and self._make_room():
            connection, _cycle = self.unqueued.popitem(last=False)
            self._admit(connection)

    def withdraw(self, connection: Connection) -> None:
        """Removes the connection's request, unless its claim is running."""
        if connection.state is RequestState.RUNNING:
            return
        self._waitlists.leave(connection)
        self.pending.pop(connection, None)
        self.unqueued.pop(connection, None)
        connection.state = RequestState.IDLE

    def complete(self, connection: Connection) -> None:
        """Removes a request whose claim has ended."""
        self.pending.pop(connection, None)
        connection.state = RequestState.IDLE

    def _is_unqueued_request_due(self) -> bool:
        """Whether a request has been unqueued since an earlier cycle."""
        if not self.unqueued:
            return False
        oldest_cycle = next(iter(self.unqueued.values()))
        return oldest_cycle < self._pacer.cycle

    def _make_room(self) -> bool:
        """Returns whether another request fits. If necessary, displaces one that cannot be served now."""
        if len(self.pending) < self._pending_max:
            return True
        blocked = next((connection for connection in self.pending if _is_blocked(connection)), None)
        if blocked is None:
            return False
        self.withdraw(blocked)
        self._turn_away(blocked)
        return True

    def _admit(self, connection: Connection) -> None:
        self.pending[connection] = None
        self._waitlists.join(connection)

    def _turn_away(self, connection: Connection) -> None:
        connection.state = RequestState.UNQUEUED
        self.unqueued[connection] = self._pacer.cycle


def _is_blocked(connection: Connection) -> bool:
    """Whether the request waits although no claim could run for it now, even if it were its turn."""
    if connection.state is RequestState.RUNNING:
        return False
    is_paced = connection.state is RequestState.PACED
    can_be_served = any(waitlist.serves(paced=is_paced) for waitlist in connection.waitlists)
    return connection.application.is_throttled or not can_be_served


@dataclass(frozen=True, slots=True)
class SchedulerLimits:
    """Limits the load that claims put on the database, and the scheduler's memory."""

    claims_at_once: int = 4
    requests_max: int = 128  # waiting and running together
    claims_per_cycle: int = 4  # speculative claims of one connection
    tasks_per_claim_max: int = 32
    cycle_seconds: float = 1.0  # how often idle workers poll
    empty_answers_max: int = EMPTY_ANSWERS_MAX  # waitlists that are suspended because a claim found nothing
    pacing: Pacing = Pacing.WORK


@dataclass(frozen=True, slots=True)
class ClaimTurn:
    """One claim to run now, for at most `limit` tasks of one queue (AGED) or of several queues (STRICT)."""

    number: int
    connection_id: Hashable
    claimant: Claimant
    queue_ids: tuple[str, ...]
    limit: int
    urgent_limit: int | None  # how many of the tasks may have a priority above 0; None means all
    is_speculative: bool
    free_slots: int  # how many of the tasks the worker can run at once; it prefetches the others


@dataclass(frozen=True, slots=True)
class Occupancy:
    """Figures for the metrics: the requests in each state, and the suspended waitlists."""

    waiting: int
    running: int
    unqueued: int  # beyond `requests_max`
    empty_answers: int


class ClaimScheduler:
    """Turns the workers' requests for tasks into a fair sequence of claims. It does no I/O.

    The caller reports what workers want with `request`, and what has changed in the database with `announce_work`. It
    asks `take_turns` for the claims to run, and `next_wake_up` for when to ask again. It must report the end of every
    claim, with `claim_committed` or `claim_failed`. Times are in monotonic seconds. The scheduler knows nothing about
    tasks: a claim may return none, and only the database decides who may run one.

    A call costs a few dictionary operations for each queue of the connection concerned, and a scan of the waiting
    applications. All connections are scanned only at the start of a cycle and when `requests_max` is reached.
    The scheduler belongs to the server's event loop, and is not thread-safe.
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

    # -- Connections

    def register(self, connection_id: Hashable, claimant: Claimant) -> None:
        """Adds a connection, without a request. Raises ValueError if the id is in use."""
        if connection_id in self._connections:
            raise ValueError(f"connection {connection_id!r} is already registered")
        application = self._round_robin.application(claimant.application_id)
        application.connection_count += 1
        membership = self._waitlists.add_member(application, claimant)
        self._connections[connection_id] = Connection(connection_id, claimant, application, membership)

    def unregister(self, connection_id: Hashable) -> None:
        """Removes a connection. Unknown ids are ignored, because a close may be reported twice.

        Its running claim counts against the limits of the application and the server until its end is reported.
        """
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
        """Moves the connection to the waitlists of silent workers (see `silent_workers.py`), or back."""
        connection = self._connections[connection_id]
        previous = connection.membership
        connection.membership = self._waitlists.add_member(
            connection.application, connection.claimant, is_silent=is_silent
        )
        if connection.state in (RequestState.WAITING, RequestState.PACED):
            self._waitlists.rejoin(connection)
        self._waitlists.remove_member(previous)

    def set_reserve(self, connection_id: Hashable, reserve: int) -> None:
        """Records how many tasks the connection's worker prefetches beyond its slots."""
        self._connections[connection_id].reserve = reserve

    def set_throttled(self, application_id: str, *, is_throttled: bool) -> None:
        """Stops or resumes an application's claims. It does not save up turns while it is throttled."""
        application = self._round_robin.applications.get(application_id)
        if application is not None:
            application.is_throttled = is_throttled
            self._round_robin.refresh_application(application)

    def request(
        self, connection_id: Hashable, capacity: int, now: float, *, urgent_capacity: int | None = None
    ) -> None:
        """Requests `capacity` more tasks, at most `urgent_capacity` of them urgent (STRICT only; None is no limit).

        A connection has at most one request, which is repeated for as long as it has capacity. Call this whenever the
        numbers change; 0 withdraws the request. `claim_committed` subtracts the claimed tasks.
        """
        if capacity < 0:
            raise ValueError("capacity must not be negative")
        self._advance_cycle(now)
        connection = self._connections[connection_id]
        if capacity > connection.free_capacity:
            connection.capacity_grew_since_claim = True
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

    # -- Beginning a claim

    def take_turns(self, now: float, running_attempts: Mapping[str, int] | None = None) -> list[ClaimTurn]:
        """Returns the claims to run now, in order.

        `running_attempts` has a count for each application. Of two that are equally due, the one with fewer goes first.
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
        """Returns the next claim if it would be this connection's, given `capacity`. Otherwise restores its request.

        This is for a claim that runs in the same transaction that frees the capacity.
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
        """Returns the claim that a new task would cause, if it is for a free slot and would overtake no other claim.

        This is for a claim that runs in the same transaction that adds the task.
        """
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
        """Marks the connection's claim as running, and uses up the turn of its application and queue."""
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
        """Returns how many tasks the connection's claim may take.

        While tasks are scarce, a worker fills only its free slots if another has a free slot too. Otherwise it could
        take both of two new tasks, and keep one waiting in its reserve while the other worker is idle.
        """
        limit = min(connection.free_capacity, self.limits.tasks_per_claim_max)
        are_tasks_scarce = not connection.last_claim_was_full
        has_slots_and_reserve = connection.free_slots and connection.reserve
        if are_tasks_scarce and has_slots_and_reserve and waitlist.has_free_slot_besides(connection):
            return min(limit, connection.free_slots)
        return limit

    # -- Ending a claim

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
        """Records that a claim reserved `claimed` tasks, and suspends its waitlist if another would find nothing.

        `exhausted` means that the claim could take no more tasks. Another claim may still find some, if:
        - the next task must not be prefetched (`needs_free_slot`), and a slot has become free in the meantime, or
        - this claim left tasks to other workers (`left_to_others`), and one with a free slot has yet to claim.

        The connection's request continues with its remaining capacity. The urgent capacity shrinks as if all the tasks
        were urgent, so correct it with `request`.
        """
        self._require_running(turn)
        if not 0 <= claimed <= turn.limit:
            raise ValueError(f"claimed {claimed} of at most {turn.limit}")
        self._advance_cycle(now)
        connection, waitlist = self._running.pop(turn.number)
        connection.last_claim_was_full = claimed == turn.limit
        connection.subtract_capacity(claimed)
        waitlist.claim_ended(was_full=connection.last_claim_was_full, left_to_others=left_to_others)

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
        """Records that a claim failed or did not run.

        The connection polls again only in the next cycle, to avoid adding load to a struggling database.
        """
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
        """Lets the application claim again, and repeats the connection's request if it wants more tasks."""
        self._round_robin.refresh([waitlist])
        self._round_robin.ended(connection.application)
        self._requests.complete(connection)
        self._requests.admit_unqueued()
        if connection.free_capacity and not self._is_shut_down:
            self._requests.add(connection)

    # -- New work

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

        Each argument narrows down the waitlists, so a call without any reaches them all. For a task that was accepted,
        became due or was released, pass its queue, its handler and whether it has a resource key. For a freed permit,
        pass its queue, namespace or application. The claim that follows is speculative unless the work `is_certain`.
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
        """Returns the queues that have a suspended waitlist."""
        return {queue_id for waitlist in self._waitlists.suspended for queue_id in waitlist.key.queue_ids}

    def unpolled_queues(self) -> frozenset[str]:
        """Returns the queues that cannot be polled in this cycle only because their connections have no claims left.

        For example, a connection with ten queues and four claims per cycle leaves six. The caller checks those with one
        cheap query, and passes the ones that have work to `announce_work`.
        """
        if self.limits.pacing is Pacing.LITERAL:
            return frozenset()
        return frozenset(queue_id for waitlist in self._waitlists.unpolled() for queue_id in waitlist.key.queue_ids)

    # -- The server

    def next_wake_up(self, now: float) -> float | None:
        """Returns when to call `take_turns` if nothing else happens, or None if no connection has a request."""
        if self._is_claim_due():
            return now
        if self._requests.pending or self._requests.unqueued:
            return self._pacer.next_cycle_at
        return None

    def shut_down(self) -> None:
        """Cancels the waiting requests and gives no more turns. The ends of running claims must still be reported."""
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
        """Begins a new cycle if one is due, so that all connections can poll again."""
        is_new_cycle = self._pacer.advance(now)
        if is_new_cycle:
            self._waitlists.begin_cycle()
            self._requests.admit_unqueued()
