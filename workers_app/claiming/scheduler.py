"""Decides which worker gets to claim tasks next, so that no tenant can crowd out another.

A *claim* is a database transaction that reserves tasks for one worker. A server runs only a few at once, and shares
them by this rule: tenants take turns, each tenant's queues take turns, and each queue serves its workers in the order
in which they asked. A tenant gains no turns by having more queues or workers.

For example, the tenant `shop` has the workers A and B on its queue `mail`, and C on its queue `pdf`. The tenant `blog`
has only the worker D. If every queue has a backlog and the server runs one claim at a time, the order is:

    tenant   shop   blog    shop   blog    shop   blog    shop   blog
    queue    mail   posts   pdf    posts   mail   posts   pdf    posts
    worker   A      D       C      D       B      D       C      D

In the code, a tenant is an *application* and a worker is a *connection*. `rounds.py` keeps the order of turns. This
module decides who takes part: it keeps the workers' requests for tasks, and limits how often idle workers poll.

Connections for which a claim would return the same tasks share a *waitlist*. A claim that finds nothing suspends its
waitlist until a hint arrives or the next cycle begins. A connection that has used up its speculative claims for the
cycle is *paced*: it is served only where work is expected. A worker runs tasks in *slots*, and prefetches more into its
*reserve*. A *request slot* is something else: one of the scheduler's `requests_max` places for requests.

A waitlist is `hinted` if a hint arrived, and a connection has `freed` capacity if its request grew, since its last
claim began. `passes` counts claims in a row that left tasks to others. `has_servable_request` says that a request can be served.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass
from itertools import count

from tasks_app.limits import EMPTY_ANSWERS_MAX
from tasks_app.rules.attempt_items import Claimant
from tasks_app.states import Policy
from workers_app.claiming.rounds import (
    Application,
    ApplicationRoundRobin,
    Connection,
    Pacing,
    RequestState,
    Waitlist,
    WaitlistKey,
)

_Scope = tuple[str, str]  # what a hint is about: "queue", "namespace" or "application", and its id


@dataclass(frozen=True, slots=True)
class SchedulerLimits:
    """Limits the load that claims put on the database, and the scheduler's memory.

    A *cycle* is the polling interval. Each new one resets the connections' counts of claims and forgets empty results.
    """

    claims_at_once: int = 4
    requests_max: int = 128  # waiting and running together
    claims_per_cycle: int = 4  # of one connection
    tasks_per_claim_max: int = 32
    cycle_seconds: float = 1.0
    empty_answers_max: int = EMPTY_ANSWERS_MAX
    pacing: Pacing = Pacing.WORK


@dataclass(frozen=True, slots=True)
class ClaimTurn:
    """One claim to run now, for at most `limit` tasks of one queue (AGED) or of several queues (STRICT).

    At most `urgent_limit` of them may have a priority above 0; None means no limit. `is_speculative` says whether the claim
    counts towards the connection's limit for this cycle.
    """

    number: int
    connection_id: Hashable
    claimant: Claimant
    queue_ids: tuple[str, ...]
    limit: int
    urgent_limit: int | None
    is_speculative: bool
    free_slots: int  # Any further tasks wait in the worker's reserve.


@dataclass(frozen=True, slots=True)
class Occupancy:
    """Figures for the metrics. `waiting` and `running` requests have a request slot; `unqueued` ones do not."""

    waiting: int
    running: int
    unqueued: int
    empty_answers: int


class ClaimScheduler:
    """Turns the workers' requests for tasks into a fair sequence of claims. It does no I/O.

    The caller reports events with `request`, `finished` and `announce_work`. It asks `take_turns` for the claims to run, and
    `next_wake_up` for when to ask again. Times are in monotonic seconds. The scheduler knows nothing about tasks: a
    claim may return none, and only the database decides who may run one.

    A call costs a few dictionary operations for each queue of the connection concerned, and a scan of the waiting
    applications. All connections are scanned only at the start of a cycle and when no request slot is free.
    The scheduler belongs to the server's event loop, and is not thread-safe.
    """

    def __init__(self, limits: SchedulerLimits | None = None) -> None:
        self.limits = limits or SchedulerLimits()
        self._round_robin = ApplicationRoundRobin()
        self._connections: dict[Hashable, Connection] = {}
        self._waitlists: dict[WaitlistKey, Waitlist] = {}
        self._waitlists_by_scope: dict[_Scope, dict[Waitlist, None]] = {}
        self._empty: OrderedDict[Waitlist, None] = OrderedDict()  # least recently used first
        self._request_slots: dict[Connection, None] = {}
        self._paced: dict[Connection, None] = {}
        self._unqueued: OrderedDict[Connection, int] = OrderedDict()  # -> the cycle when it found no request slot
        self._running: dict[int, tuple[ClaimTurn, Connection, Waitlist]] = {}
        self._tickets = count(1)  # numbers both the requests, to order them, and the turns
        self._cycle = 0
        self._cycle_began: float | None = None
        self._shut_down = False

    # -- Connections

    def register(self, connection_id: Hashable, claimant: Claimant) -> None:
        """Adds a connection, without a request. Raises ValueError if the id is in use."""
        if connection_id in self._connections:
            raise ValueError(f"connection {connection_id!r} is already registered")
        application = self._round_robin.application(claimant.application_id)
        application.connection_count += 1
        waitlist_sets = self._waitlist_sets(application, claimant)
        self._connections[connection_id] = Connection(connection_id, claimant, application, waitlist_sets)

    def unregister(self, connection_id: Hashable) -> None:
        """Removes a connection. Unknown ids are ignored, because a close may be reported twice.

        Its running claim counts against the limits of the application and the server until `finished` is called.
        """
        connection = self._connections.pop(connection_id, None)
        if connection is None:
            return
        connection.free_capacity = 0
        self._withdraw(connection)
        for waitlists in connection.waitlist_sets:
            for waitlist in waitlists:
                self._drop_member(waitlist)
        connection.application.connection_count -= 1
        self._round_robin.drop_if_unused(connection.application)
        self._admit_unqueued()

    def set_silent(self, connection_id: Hashable, *, is_silent: bool) -> None:
        """Moves the connection to the waitlists of silent workers (see `silent_workers.py`), or back."""
        connection = self._connections[connection_id]
        before = connection.waitlist_sets
        connection.waitlist_sets = self._waitlist_sets(connection.application, connection.claimant, is_silent=is_silent)
        if connection.state in (RequestState.WAITING, RequestState.PACED):
            self._leave_waitlists(connection)
            self._join_waitlists(connection)
        for waitlists in before:
            for waitlist in waitlists:
                self._drop_member(waitlist)

    def set_reserve(self, connection_id: Hashable, reserve: int) -> None:
        """Records how much of the capacity that the connection requests is beyond its worker's slots."""
        self._connections[connection_id].reserve = reserve

    def request(
        self, connection_id: Hashable, capacity: int, now: float, *, urgent_capacity: int | None = None
    ) -> None:
        """Requests `capacity` more tasks, at most `urgent_capacity` of them urgent (STRICT only; None is no limit).

        A connection has at most one request, which is repeated for as long as it has capacity. Call this whenever the
        numbers change; 0 withdraws the request. `finished` subtracts the claimed tasks.
        """
        if capacity < 0:
            raise ValueError("capacity must not be negative")
        self._advance_cycle(now)
        connection = self._connections[connection_id]
        connection.capacity_grew_since_claim = (
            connection.capacity_grew_since_claim or capacity > connection.free_capacity
        )
        connection.free_capacity = capacity
        connection.urgent_capacity = urgent_capacity
        if self._shut_down or connection.state is RequestState.RUNNING:
            return
        if capacity == 0:
            self._withdraw(connection)
            self._admit_unqueued()
        elif connection.state is RequestState.IDLE:
            self._queue(connection)
        elif connection.state is not RequestState.UNQUEUED:
            may_claim_again = connection.state is RequestState.PACED and not self._has_spent_its_claims(connection)
            if may_claim_again or connection.waitlists != connection.eligible_waitlists:
                self._leave_waitlists(connection)
                self._join_waitlists(connection)

    # -- Claims

    def take_turns(self, now: float, running_attempts: Mapping[str, int] | None = None) -> list[ClaimTurn]:
        """Returns the claims to run now, in order. Report each with `finished`, even if it fails.

        `running_attempts` has a count for each application. Within a round, the one with fewer goes first.
        """
        self._advance_cycle(now)
        turns: list[ClaimTurn] = []
        while (first := self._first(running_attempts)) is not None:
            turns.append(self._turn(*first))
        return turns

    def take_turn_of(
        self, connection_id: Hashable, capacity: int, now: float, running_attempts: Mapping[str, int] | None = None
    ) -> ClaimTurn | None:
        """Returns the next claim if it would be this connection's, given `capacity`. Otherwise changes nothing.

        This is for a claim that runs in the same transaction that frees the capacity.
        """
        connection = self._connections[connection_id]
        if connection.state is RequestState.RUNNING or self._shut_down:
            return None
        before = connection.free_capacity
        self.request(connection_id, capacity, now, urgent_capacity=connection.urgent_capacity)
        first = self._first(running_attempts)
        if first is not None:
            waitlist, next_connection = first
            if next_connection is connection:
                return self._turn(waitlist, connection)
        self.request(connection_id, before, now, urgent_capacity=connection.urgent_capacity)
        return None

    def take_turn_for_new_task(self, queue_id: str, handler_ref: int, now: float) -> ClaimTurn | None:
        """Returns the claim that a new task would cause, if it is for a free slot and no other claim is due.

        Otherwise changes nothing. This is for a claim that runs in the same transaction that adds the task.
        """
        self._advance_cycle(now)
        if self._round_robin.has_servable_request or len(self._running) >= self.limits.claims_at_once:
            return None
        waitlists = self._waitlists_by_scope.get(("queue", queue_id), {})
        if not any(handler_ref in waitlist.key.handler_refs and waitlist.has_idle_connection for waitlist in waitlists):
            return None
        self.announce_work(queue_id=queue_id, handler_ref=handler_ref)
        return self._turn(*self._round_robin.first({}))

    def _first(self, running_attempts: Mapping[str, int] | None) -> tuple[Waitlist, Connection] | None:
        """Returns the waitlist and connection of the next claim, or None if no claim may run now."""
        if not self._round_robin.has_servable_request or len(self._running) >= self.limits.claims_at_once:
            return None
        return self._round_robin.first(running_attempts or {})

    def finished(
        self,
        turn: ClaimTurn,
        claimed: int | None,
        now: float,
        *,
        exhausted: bool = False,
        needs_free_slot: bool = False,
        left_to_others: bool = False,
    ) -> None:
        """Records that a claim reserved `claimed` tasks; None if it failed or did not run.

        A claim that found nothing, or nothing more (`exhausted`), suspends its waitlist, except in two cases:
        - The claim left a task that only a free slot may take (`needs_free_slot`), and a slot is free now.
        - The claim left tasks for other workers (`left_to_others`), and one with a free slot has yet to claim.

        The connection's request continues with its remaining capacity. If it limits urgent tasks, report the new limit
        with `request`. Raises ValueError for a turn that is not running.
        """
        if turn.number not in self._running:
            raise ValueError(f"claim {turn.number} is not running")
        if claimed is not None and not 0 <= claimed <= turn.limit:
            raise ValueError(f"claimed {claimed} of at most {turn.limit}")
        self._advance_cycle(now)
        _, connection, waitlist = self._running.pop(turn.number)
        waitlist.claims_that_left_tasks = waitlist.claims_that_left_tasks + 1 if left_to_others else 0
        connection.last_claim_was_full = claimed == turn.limit
        if not connection.last_claim_was_full:  # The known work is used up, unless more was announced during the claim.
            waitlist.expects_work = waitlist.hinted_known_work
        if claimed is None:
            # The claim failed. Retry in the next cycle, to avoid adding load to a struggling database.
            connection.speculative_claims, connection.speculative_claims_cycle = (
                self.limits.claims_per_cycle,
                self._cycle,
            )
        else:
            connection.free_capacity = max(0, connection.free_capacity - claimed)
            if connection.urgent_capacity is not None:
                connection.urgent_capacity = max(0, connection.urgent_capacity - claimed)
            slot_became_free = needs_free_slot and (connection.free_slots or waitlist.has_free_slot_besides(connection))
            found_nothing_more = claimed == 0 or exhausted
            if slot_became_free or waitlist.another_may_take_left_tasks:
                waitlist.expects_work = True
            elif found_nothing_more and not waitlist.hinted and waitlist.member_count:
                self._remember_empty(waitlist)
        self._round_robin.refresh([waitlist])
        self._round_robin.ended(connection.application)
        self._request_slots.pop(connection, None)
        connection.state = RequestState.IDLE
        self._admit_unqueued()
        if connection.free_capacity and not self._shut_down:
            self._queue(connection)

    def set_throttled(self, application_id: str, *, is_throttled: bool) -> None:
        """Pauses or resumes an application's claims. It does not accumulate turns while paused."""
        application = self._round_robin.applications.get(application_id)
        if application is not None:
            application.is_throttled = is_throttled
            self._round_robin.refresh_application(application)

    # -- Hints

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
        """Clears the cached empty results that a change affects, and keeps running claims from caching theirs.

        For a task that was accepted, became due or was released, pass its queue, `handler_ref` and `resource_key`.
        Waitlists that cannot run the task are not affected. For a freed permit, pass its queue, namespace or
        application. Without a scope, everything is cleared. If `is_certain` is False, the next claim is speculative.
        """
        named = (("queue", queue_id), ("namespace", namespace_id), ("application", application_id))
        scopes = [(kind, name) for kind, name in named if name is not None]
        in_narrowest_scope = self._waitlists_by_scope.get(scopes[0], {}) if scopes else self._waitlists.values()
        for waitlist in tuple(in_narrowest_scope):
            if waitlist.hinted_known_work and waitlist.expects_work and not waitlist.is_suspended:
                continue  # It expects work already. This is common, as a batch sends a hint for every task.
            if handler_ref is not None and handler_ref not in waitlist.key.handler_refs:
                continue
            if resource_key and not waitlist.key.resource_keys:
                continue
            if not set(scopes).issubset(_scopes_of(waitlist)):
                continue
            waitlist.hinted = True
            if is_certain:
                waitlist.expects_work = waitlist.hinted_known_work = True
            self._forget_empty(waitlist)
            self._round_robin.refresh([waitlist])

    def suspended_queues(self) -> set[str]:
        """Returns the queues that have a cached empty result."""
        return {queue_id for waitlist in self._empty for queue_id in waitlist.key.queue_ids}

    def unpolled_queues(self) -> frozenset[str]:
        """Returns the queues that cannot be polled in this cycle only because their connections have no claims left.

        A connection with more queues than claims cannot poll them all in one cycle. The caller checks the rest with one
        cheap query, and reports those that have work with `announce_work`.
        """
        if self.limits.pacing is Pacing.LITERAL:
            return frozenset()
        waitlists = {
            waitlist for connection in self._paced for waitlist in connection.waitlists if not waitlist.is_suspended
        }
        skipped = (waitlist for waitlist in waitlists if waitlist.first() is None)
        return frozenset(queue_id for waitlist in skipped for queue_id in waitlist.key.queue_ids)

    # -- The server

    def next_wake_up(self, now: float) -> float | None:
        """Returns when to call `take_turns` if no event occurs: `now`, at the next cycle, or None if no request waits."""
        if self._round_robin.has_servable_request and len(self._running) < self.limits.claims_at_once:
            return now
        if self._cycle_began is None or not (self._request_slots or self._unqueued):
            return None
        return self._cycle_began + self.limits.cycle_seconds

    def shut_down(self) -> None:
        """Cancels the waiting requests and orders no more claims. Running ones are still reported by `finished`."""
        self._shut_down = True
        for connection in (*self._request_slots, *self._unqueued):
            self._withdraw(connection)

    @property
    def occupancy(self) -> Occupancy:
        return Occupancy(
            waiting=len(self._request_slots) - len(self._running),
            running=len(self._running),
            unqueued=len(self._unqueued),
            empty_answers=len(self._empty),
        )

    # -- Cycles and pacing

    def _advance_cycle(self, now: float) -> None:
        """Starts a new cycle if one is due, so that suspended waitlists and paced connections can poll again."""
        if self._cycle_began is None:
            self._cycle_began = now
        cycles = int((now - self._cycle_began) // self.limits.cycle_seconds)
        if cycles < 1:
            return
        self._cycle_began += cycles * self.limits.cycle_seconds
        self._cycle += cycles
        suspended = tuple(self._empty)
        for waitlist in suspended:
            self._forget_empty(waitlist)
        self._round_robin.refresh(suspended)
        for connection in tuple(self._paced):
            self._leave_waitlists(connection)
            self._join_waitlists(connection)
        self._admit_unqueued()

    def _has_spent_its_claims(self, connection: Connection) -> bool:
        """Returns whether the connection has used up this cycle's claims, and has no reason to expect more tasks."""
        if (
            connection.speculative_claims_cycle != self._cycle
            or connection.speculative_claims < self.limits.claims_per_cycle
        ):
            return False
        return self.limits.pacing is Pacing.LITERAL or not connection.has_backlog

    def _turn(self, waitlist: Waitlist, connection: Connection) -> ClaimTurn:
        """Starts a claim for the connection, and uses up the turn of its application and queue.

        A connection may make only `claims_per_cycle` speculative claims in a cycle. A claim is not speculative if work
        is expected: either the connection's last claim was full and it has freed capacity since, or a hint announced
        work for the waitlist and every claim since was full. `Pacing.LITERAL` counts every claim.
        """
        self._round_robin.take(waitlist)
        is_speculative = not (waitlist.expects_work or connection.has_backlog)
        counted = is_speculative or self.limits.pacing is Pacing.LITERAL
        if counted:
            if connection.speculative_claims_cycle != self._cycle:
                connection.speculative_claims, connection.speculative_claims_cycle = 0, self._cycle
            connection.speculative_claims += 1
        limit = min(connection.free_capacity, self.limits.tasks_per_claim_max)
        if connection.reserve and not connection.last_claim_was_full and waitlist.has_free_slot_besides(connection):
            # Tasks are scarce, so do not prefetch one that another connection could run at once.
            limit = min(limit, connection.free_slots or limit)
        urgent = connection.urgent_capacity
        turn = ClaimTurn(
            number=next(self._tickets),
            connection_id=connection.id,
            claimant=connection.claimant,
            queue_ids=waitlist.key.queue_ids,
            limit=limit,
            urgent_limit=None if urgent is None else min(urgent, limit),
            is_speculative=counted,
            free_slots=connection.free_slots,
        )
        connection.capacity_grew_since_claim = False
        if waitlist.hinted:  # There may be new tasks, so every connection gets another chance at a share.
            waitlist.claims_that_left_tasks = 0
        waitlist.hinted = waitlist.hinted_known_work = False
        self._leave_waitlists(connection)
        connection.state = RequestState.RUNNING
        self._running[turn.number] = (turn, connection, waitlist)
        return turn

    # -- Requests

    def _queue(self, connection: Connection) -> None:
        """Gives the connection's request one of the `requests_max` slots, which it keeps until its claim ends.

        If all slots are taken, the request stays unqueued until the next cycle, and then goes before any later request.
        """
        oldest_unqueued_cycle = next(iter(self._unqueued.values()), self._cycle)
        if oldest_unqueued_cycle < self._cycle or not self._find_request_slot():
            self._mark_unqueued(connection)
        else:
            self._request_slots[connection] = None
            self._join_waitlists(connection)

    def _admit_unqueued(self) -> None:
        """Gives request slots to the requests that found none in an earlier cycle, oldest first."""
        while self._unqueued:
            connection, cycle = next(iter(self._unqueued.items()))
            if cycle == self._cycle or not self._find_request_slot():
                return
            del self._unqueued[connection]
            self._request_slots[connection] = None
            self._join_waitlists(connection)

    def _find_request_slot(self) -> bool:
        """Returns whether a request slot is free. If necessary, evicts a request that cannot be served now."""
        if len(self._request_slots) < self.limits.requests_max:
            return True
        blocked = next((connection for connection in self._request_slots if self._is_blocked(connection)), None)
        if blocked is None:
            return False
        self._withdraw(blocked)
        self._mark_unqueued(blocked)
        return True

    def _is_blocked(self, connection: Connection) -> bool:
        """Returns whether the request cannot be served now, and so must give up its request slot to another."""
        if connection.state is RequestState.RUNNING:
            return False
        paced = connection.state is RequestState.PACED
        can_be_served = any(waitlist.serves(paced=paced) for waitlist in connection.waitlists)
        return connection.application.is_throttled or not can_be_served

    def _mark_unqueued(self, connection: Connection) -> None:
        connection.state = RequestState.UNQUEUED
        self._unqueued[connection] = self._cycle

    def _withdraw(self, connection: Connection) -> None:
        """Withdraws the request and frees its request slot, unless its claim is running."""
        if connection.state is RequestState.RUNNING:
            return
        self._leave_waitlists(connection)
        self._request_slots.pop(connection, None)
        self._unqueued.pop(connection, None)
        connection.state = RequestState.IDLE

    def _join_waitlists(self, connection: Connection) -> None:
        """Puts the connection at the end of its waitlists."""
        paced = self._has_spent_its_claims(connection)
        connection.state = RequestState.PACED if paced else RequestState.WAITING
        connection.waitlists = connection.eligible_waitlists
        ticket = next(self._tickets)
        if paced:
            self._paced[connection] = None
        for waitlist in connection.waitlists:
            tickets = waitlist.paced if paced else waitlist.waiting
            tickets[connection] = ticket
            if waitlist.is_suspended:
                self._empty.move_to_end(waitlist)
        self._round_robin.refresh(connection.waitlists)

    def _leave_waitlists(self, connection: Connection) -> None:
        """Takes the connection off its waitlists."""
        waitlists, connection.waitlists = connection.waitlists, ()
        self._paced.pop(connection, None)
        for waitlist in waitlists:
            waitlist.waiting.pop(connection, None)
            waitlist.paced.pop(connection, None)
        self._round_robin.refresh(waitlists)

    # -- Waitlists

    def _waitlist_sets(
        self, application: Application, claimant: Claimant, *, is_silent: bool = False
    ) -> tuple[tuple[Waitlist, ...], ...]:
        """Returns the waitlists for a connection with a free urgent slot, then those for a connection without one.

        In a STRICT namespace a claim covers all queues of the session, so they share one waitlist. In an AGED namespace
        each queue has its own waitlist, and no slots are reserved for normal tasks.
        """
        handler_refs = frozenset(claimant.handler_refs)  # Shared, because there may be thousands.

        def join(queue_ids: tuple[str, ...], takes_urgent: bool) -> Waitlist:
            namespace_id, resource_keys = claimant.namespace_id, claimant.resource_keys
            key = WaitlistKey(namespace_id, queue_ids, handler_refs, resource_keys, takes_urgent, is_silent)
            return self._waitlist(application, key)

        if claimant.policy == Policy.STRICT:
            queue_set = tuple(sorted(claimant.queue_ids))
            return tuple((join(queue_set, takes_urgent),) for takes_urgent in (True, False))
        queues = dict.fromkeys(claimant.queue_ids)
        return (tuple(join((queue_id,), True) for queue_id in queues),)

    def _waitlist(self, application: Application, key: WaitlistKey) -> Waitlist:
        """Adds a member to the waitlist with this key, and returns it. Creates the waitlist if necessary."""
        waitlist = self._waitlists.get(key)
        if waitlist is None:
            queue = self._round_robin.queue(application, (key.namespace_id, key.queue_ids))
            queue.waitlist_count += 1
            waitlist = self._waitlists[key] = Waitlist(key, queue, self.limits.pacing)
            for scope in _scopes_of(waitlist):
                self._waitlists_by_scope.setdefault(scope, {})[waitlist] = None
        waitlist.member_count += 1
        return waitlist

    def _drop_member(self, waitlist: Waitlist) -> None:
        """Removes a member from the waitlist, and deletes the waitlist with its last member."""
        waitlist.member_count -= 1
        if waitlist.member_count:
            return
        self._forget_empty(waitlist)
        del self._waitlists[waitlist.key]
        for scope in _scopes_of(waitlist):
            waitlists = self._waitlists_by_scope[scope]
            del waitlists[waitlist]
            if not waitlists:
                del self._waitlists_by_scope[scope]
        waitlist.queue.waitlist_count -= 1
        if not waitlist.queue.waitlist_count:
            del waitlist.queue.application.queues[waitlist.queue.key]

    def _remember_empty(self, waitlist: Waitlist) -> None:
        """Suspends a waitlist whose claim found nothing, so that its other connections do not repeat the query.

        It stays suspended until the cycle ends, a hint clears the result, or the result is evicted from the LRU cache.
        """
        waitlist.is_suspended, waitlist.claims_that_left_tasks = True, 0
        self._empty[waitlist] = None
        if len(self._empty) > self.limits.empty_answers_max:
            oldest = next(iter(self._empty))
            self._forget_empty(oldest)
            self._round_robin.refresh([oldest])

    def _forget_empty(self, waitlist: Waitlist) -> None:
        waitlist.is_suspended = False
        self._empty.pop(waitlist, None)


def _scopes_of(waitlist: Waitlist) -> Iterable[_Scope]:
    """Yields the queues, namespace and application whose hints reach the waitlist.

    No hint reaches the waitlists of silent workers, so they poll once per cycle.
    """
    if waitlist.key.is_silent:
        return
    yield from (("queue", queue_id) for queue_id in waitlist.key.queue_ids)
    yield "namespace", waitlist.key.namespace_id
    yield "application", waitlist.queue.application.name
