"""Keeps the order in which applications, queues and connections take turns to claim. `scheduler.py` has an example.

    application   Each gets one claim per round, and runs one at a time.
      queue       The queues of an application take turns. In a STRICT namespace, a session's queues count as one.
        waitlist  Connections are served in the order of their requests.

A connection that would only prefetch tasks into its reserve (its room beyond its slots) is served after those
that have a free slot.

Within a round, the application with fewer running attempts goes first, then the least recently served. An application
that could not be served for a while joins the current round, and a new one joins the next. Turns therefore cannot be
saved up, or gained by reconnecting. While two applications are both waiting, neither gets more than two turns between
two turns of the other, however many queues and connections they have.

A STRICT namespace always serves higher priorities first, and calls a task *urgent* if its priority is above 0.

`scheduler.py` puts connections on waitlists and suspends waitlists that have no work. This module chooses among the
*open* waitlists, which are those with a request that can be served now. A queue is open if it has an open waitlist.
An application is open if it has an open queue, is not paused, and has no running claim.

A *cycle* is the polling interval. In each, a connection may make only a few *speculative* claims, for which no work is
expected. One that has used them up is *paced*.
"""

from __future__ import annotations

import heapq
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from itertools import count
from typing import NamedTuple

from tasks_app.rules.attempt_items import Claimant

QueueKey = tuple[str, tuple[str, ...]]  # (namespace, queue ids)


class WaitlistKey(NamedTuple):
    """Identifies the connections for which a claim would return the same tasks, so that they share an empty result.

    Connections with no free slot for an urgent task have a separate waitlist, because their empty result says nothing
    about urgent tasks. So do silent workers (see `silent_workers.py`).
    """

    namespace_id: str
    queue_ids: tuple[str, ...]
    handler_refs: frozenset[int]
    resource_keys: bool
    takes_urgent: bool
    is_silent: bool


class Pacing(StrEnum):
    """Selects which claims count towards a connection's limit per cycle (`ORBIT_CLAIM_PACING`)."""

    WORK = "work"  # speculative claims
    LITERAL = "literal"  # every claim


class RequestState(Enum):
    """The state of a connection's request for tasks."""

    IDLE = auto()  # It has no request.
    WAITING = auto()  # It is on its waitlists and has claims left in this cycle.
    PACED = auto()  # It has no claims left in this cycle, so only a waitlist that expects work serves it.
    UNQUEUED = auto()  # The scheduler has no room for its request (`SchedulerLimits.requests_max`).
    RUNNING = auto()  # Its claim is running.


@dataclass(eq=False, slots=True)
class Connection:
    """A registered connection and its request."""

    id: Hashable
    claimant: Claimant
    application: Application
    waitlist_sets: tuple[tuple[Waitlist, ...], ...]  # with a free urgent slot, then without one
    waitlists: tuple[Waitlist, ...] = ()  # the waitlists that it is on now
    state: RequestState = RequestState.IDLE
    free_capacity: int = 0  # how many more tasks it has asked for
    reserve: int = 0  # this much of `capacity` would wait for a slot
    urgent_capacity: int | None = None  # how much of `capacity` may be urgent tasks; None means all
    speculative_claims: int = (
        0  # how many of its claims count against the limit of the cycle `speculative_claims_cycle`
    )
    speculative_claims_cycle: int = -1  # -1 until its first such claim
    last_claim_was_full: bool = False  # its last claim got all that it asked for
    capacity_grew_since_claim: bool = False  # it has freed capacity since its last claim began

    @property
    def eligible_waitlists(self) -> tuple[Waitlist, ...]:
        """The waitlists that it belongs on, which depend on whether it can take an urgent task."""
        # Outside STRICT namespaces there is only one set, so the last is also the first.
        return self.waitlist_sets[-1 if self.urgent_capacity == 0 else 0]

    @property
    def free_slots(self) -> int:
        return max(0, self.free_capacity - self.reserve)

    @property
    def has_backlog(self) -> bool:
        """Whether more tasks are likely: its last claim was full, and it has freed capacity since."""
        return self.last_claim_was_full and self.capacity_grew_since_claim


Request = tuple[Connection, int]  # a waiting connection and its ticket, a number that rises with each request


def _rank(request: Request) -> tuple[bool, int]:
    """Returns a sort key that puts requests with a free slot first, and then older ones."""
    connection, ticket = request
    return not connection.free_slots, ticket


def _first_of(tickets: dict[Connection, int]) -> Request | None:
    """Returns the oldest request with a free slot, or otherwise the oldest request."""
    for request in tickets.items():
        connection, _ticket = request
        if connection.free_slots:
            return request
    return next(iter(tickets.items()), None)


@dataclass(eq=False, slots=True)
class Waitlist:
    """A queue of connections for which a claim would return the same tasks."""

    key: WaitlistKey
    queue: Queue
    pacing: Pacing
    member_count: int = 0  # registered connections, waiting or not
    waiting: dict[Connection, int] = field(default_factory=dict)  # -> ticket; tickets rise, so the first is the oldest
    paced: dict[Connection, int] = field(default_factory=dict)  # likewise, for the connections that are PACED
    is_suspended: bool = False  # its last claim found nothing, so it is suspended
    expects_work: bool = False  # a hint announced work, and no claim has exhausted it
    hinted: bool = False  # a hint arrived after its last claim began, so that result may be out of date
    hinted_known_work: bool = False  # a hint since its last claim began announced work as certain
    claims_that_left_tasks: int = 0  # the claims in a row, since the last hint, that left tasks to other workers

    def serves(self, *, paced: bool) -> bool:
        """Returns whether a claim may run here. `paced` means that the connection has no claims left in this cycle."""
        if self.is_suspended:
            return False
        return not paced or (self.expects_work and self.pacing is Pacing.WORK)

    def first(self) -> Request | None:
        """Returns the first request that a claim for this waitlist may serve now, if any."""
        if self.is_suspended or not (self.waiting or self.paced):
            return None
        waiting = _first_of(self.waiting)
        paced = _first_of(self.paced) if self.serves(paced=True) else None
        if waiting is None or paced is None:
            return waiting or paced
        return min(waiting, paced, key=_rank)

    @property
    def has_idle_connection(self) -> bool:
        """Whether a connection with a free slot would be served at once, if work were announced."""
        application = self.queue.application
        if application.is_claiming or application.is_throttled:
            return False
        paced = self.paced if self.pacing is Pacing.WORK else ()
        return any(connection.free_slots for connection in (*self.waiting, *paced))

    @property
    def another_may_take_left_tasks(self) -> bool:
        """Whether the last claim left tasks to other workers, and one with a free slot has not yet had its turn."""
        if not self.claims_that_left_tasks:
            return False
        with_free_slot = sum(connection.free_slots > 0 for connection in (*self.waiting, *self.paced))
        # A connection that has passed is back on the waitlist, so `with_free_slot` includes it.
        return self.claims_that_left_tasks <= with_free_slot

    def has_free_slot_besides(self, connection: Connection) -> bool:
        return any(other.free_slots and other is not connection for other in (*self.waiting, *self.paced))


@dataclass(eq=False, slots=True)
class Queue:
    """A queue, or the queue set of a STRICT session. Queues take turns inside their application."""

    key: QueueKey
    application: Application
    number: int  # unique; breaks ties in the heap
    last_turn: int  # the application's `turns` when this queue was last served
    waitlist_count: int = 0  # how many it has, open or not
    servable_waitlists: dict[Waitlist, None] = field(default_factory=dict)
    is_in_rotation: bool = False  # in its application's heap


@dataclass(eq=False, slots=True)
class Application:
    """An application with connections. Applications are served in rounds."""

    name: str
    round: int  # the round in which it gets its next turn
    last_served: int  # a rising number, not a time
    connection_count: int = 0
    is_claiming: bool = False  # one of its claims is running
    is_throttled: bool = False
    queues: dict[QueueKey, Queue] = field(default_factory=dict)
    servable_queue_count: int = 0
    turns: int = 0  # how many turns it has had
    # The rotation: a heap of (last turn, number, queue). A closed queue stays in it until it reaches the top.
    rotation: list[tuple[int, int, Queue]] = field(default_factory=list)

    def add_to_rotation(self, queue: Queue) -> None:
        """Adds the queue to the rotation, unless it is already there."""
        if not queue.is_in_rotation:
            heapq.heappush(self.rotation, (queue.last_turn, queue.number, queue))
            queue.is_in_rotation = True

    def next_queue(self) -> Queue:
        """Returns the open queue whose turn was longest ago, and drops the closed queues before it."""
        while True:
            _last_turn, _number, queue = self.rotation[0]
            if queue.servable_waitlists:
                return queue
            heapq.heappop(self.rotation)
            queue.is_in_rotation = False

    def take_turn(self) -> None:
        """Moves the next queue to the end of the rotation."""
        _last_turn, _number, queue = heapq.heappop(self.rotation)
        self.turns += 1
        queue.last_turn = self.turns
        queue.is_in_rotation = False
        self.add_to_rotation(queue)


class ApplicationRoundRobin:
    """Tracks which applications can be served now, and whose turn is next."""

    def __init__(self) -> None:
        self.applications: dict[str, Application] = {}
        self._servable: dict[Application, None] = {}  # could be served now
        self._round = 0
        self._numbers = count(1)

    @property
    def has_servable_request(self) -> bool:
        return bool(self._servable)

    def application(self, name: str) -> Application:
        """Returns the application, and adds it to the next round if it is new."""
        if name not in self.applications:
            self.applications[name] = Application(name, round=self._round + 1, last_served=next(self._numbers))
        return self.applications[name]

    def queue(self, application: Application, key: QueueKey) -> Queue:
        """Returns the application's queue, and adds it if it is new."""
        if key not in application.queues:  # a new queue starts behind all others
            application.queues[key] = Queue(key, application, next(self._numbers), last_turn=application.turns)
        return application.queues[key]

    def first(self, running_attempts: Mapping[str, int]) -> tuple[Waitlist, Connection]:
        """Returns the waitlist and connection whose turn it is. Call it only if `has_servable_request` is true."""

        def precedence(application: Application) -> tuple[int, int, int]:
            return application.round, running_attempts.get(application.name, 0), application.last_served

        queue = min(self._servable, key=precedence).next_queue()
        first_requests = {}
        for waitlist in queue.servable_waitlists:
            if request := waitlist.first():
                first_requests[waitlist] = request
        waitlist = min(first_requests, key=lambda waitlist: _rank(first_requests[waitlist]))
        connection, _ticket = first_requests[waitlist]
        return waitlist, connection

    def take(self, waitlist: Waitlist) -> None:
        """Uses up the turn that `first` returned. The caller removes the connection from its waitlists."""
        application = waitlist.queue.application
        application.take_turn()
        self._round = application.round
        application.round += 1
        application.last_served = next(self._numbers)
        application.is_claiming = True
        self.refresh_application(application)

    def ended(self, application: Application) -> None:
        """Records that the application's claim has ended, so that it can take another turn."""
        application.is_claiming = False
        self.refresh_application(application)
        self.drop_if_unused(application)

    def refresh(self, waitlists: Iterable[Waitlist]) -> None:
        """Opens or closes these waitlists, their queues and their applications, by whether they can be served now."""
        for waitlist in waitlists:
            queue, application = waitlist.queue, waitlist.queue.application
            opens = waitlist.first() is not None
            if opens == (waitlist in queue.servable_waitlists):
                continue
            was_open = bool(queue.servable_waitlists)
            if opens:
                queue.servable_waitlists[waitlist] = None
                application.add_to_rotation(queue)
            else:
                del queue.servable_waitlists[waitlist]
            if was_open != bool(queue.servable_waitlists):
                application.servable_queue_count += 1 if opens else -1
                self.refresh_application(application)

    def refresh_application(self, application: Application) -> None:
        """Opens or closes the application. One that missed rounds while it was closed joins the current round."""
        if application.servable_queue_count == 0 or application.is_claiming or application.is_throttled:
            self._servable.pop(application, None)
        elif application not in self._servable:
            application.round = max(application.round, self._round)
            self._servable[application] = None

    def drop_if_unused(self, application: Application) -> None:
        """Forgets an application that has no connections.

        It is kept while a claim is running, so that a connection that registers meanwhile cannot start a second one.
        """
        if application.connection_count == 0 and not application.is_claiming:
            del self.applications[application.name]
