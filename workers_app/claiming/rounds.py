"""Keeps the order in which applications, queues and connections take turns to claim.

    application   Each gets one claim per round, and runs one at a time.
      queue       The queues of an application take turns. In a STRICT namespace, a session's queues count as one.
        waitlist  Connections are served in the order of their requests, those with a free slot first.

Within a round, the application with fewer running attempts goes first, then the least recently served. One that has
missed rounds joins the current round, and a new one joins the next, so turns cannot be saved up or gained by
reconnecting. Of two waiting applications, neither gets more than two turns in a row.

Only what is *servable* takes part: a claim could run for it now.
"""

import heapq
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from itertools import count
from typing import NamedTuple

from tasks_app.rules.attempt_items import Claimant

QueueKey = tuple[str, tuple[str, ...]]  # (namespace, queue ids)


class WaitlistKey(NamedTuple):
    """Identifies the connections for which one empty claim means that none would find a task.

    That depends on `takes_urgent` and `is_silent` too, because such claims pass over tasks that others could take.
    """

    namespace_id: str
    queue_ids: tuple[str, ...]
    handler_refs: frozenset[int]
    resource_keys: bool  # whether they take tasks with a resource key
    takes_urgent: bool
    is_silent: bool


class Membership(NamedTuple):
    """The waitlists that a connection can join."""

    for_any_task: tuple[Waitlist, ...]
    for_normal_tasks: tuple[Waitlist, ...] = ()  # in a STRICT namespace, while it has no free slot for an urgent task


class Pacing(StrEnum):
    """Selects which claims are speculative."""

    WORK = "work"  # those for which no work is expected
    LITERAL = "literal"  # all


class Announced(Enum):
    NOTHING = auto()
    POSSIBLE_WORK = auto()  # For example, a task has become due in some queue of the application.
    CERTAIN_WORK = auto()  # For example, a task was submitted to this queue.


class RequestState(Enum):
    IDLE = auto()  # It has no request.
    WAITING = auto()
    PACED = auto()
    UNQUEUED = auto()
    RUNNING = auto()  # Its claim is running.


@dataclass(eq=False, slots=True)
class Connection:
    id: Hashable
    claimant: Claimant
    application: Application
    membership: Membership
    waitlists: tuple[Waitlist, ...] = ()  # those of `membership` that it is on now
    state: RequestState = RequestState.IDLE
    free_capacity: int = 0  # its free slots and the room in its reserve
    reserve: int = 0  # the size of its reserve
    urgent_capacity: int | None = None  # how much of `free_capacity` may be urgent tasks; None means all
    speculative_claims: int = 0
    speculative_claims_cycle: int | None = None  # the cycle in which `speculative_claims` were made
    last_claim_was_full: bool = False
    capacity_grew_since_claim: bool = False

    @property
    def eligible_waitlists(self) -> tuple[Waitlist, ...]:
        if self.urgent_capacity == 0 and self.membership.for_normal_tasks:
            return self.membership.for_normal_tasks
        return self.membership.for_any_task

    @property
    def free_slots(self) -> int:
        return max(0, self.free_capacity - self.reserve)

    @property
    def has_backlog(self) -> bool:
        """Whether its next claim expects tasks, and so is not speculative."""
        return self.last_claim_was_full and self.capacity_grew_since_claim

    def subtract_capacity(self, claimed: int) -> None:
        """Assumes that all the claimed tasks are urgent, which is the safe guess."""
        self.free_capacity = max(0, self.free_capacity - claimed)
        if self.urgent_capacity is not None:
            self.urgent_capacity = max(0, self.urgent_capacity - claimed)


Request = tuple[Connection, int]  # a waiting connection and its ticket, a number that rises with each request


def _rank(request: Request) -> tuple[bool, int]:
    connection, ticket = request
    return not connection.free_slots, ticket


def _first_of(tickets: dict[Connection, int]) -> Request | None:
    """Returns the oldest request of a connection with a free slot, or else the oldest of all."""
    for request in tickets.items():
        connection, _ticket = request
        if connection.free_slots:
            return request
    return next(iter(tickets.items()), None)


@dataclass(eq=False, slots=True)
class Waitlist:
    key: WaitlistKey
    queue: Queue
    pacing: Pacing
    member_count: int = 0  # registered connections, waiting or not
    waiting: dict[Connection, int] = field(default_factory=dict)  # each with its ticket, oldest first
    paced: dict[Connection, int] = field(default_factory=dict)
    is_suspended: bool = False
    expects_work: bool = False
    # The work that was announced after its last claim began. That claim may have missed it.
    announced_since_claim: Announced = Announced.NOTHING
    claims_that_left_tasks: int = 0  # consecutive claims that took only their share, and left tasks to peers

    def claim_began(self) -> None:
        if self.announced_since_claim is not Announced.NOTHING:
            self.claims_that_left_tasks = 0  # There may be new tasks, so every connection gets another chance.
        self.announced_since_claim = Announced.NOTHING

    def claim_ended(self, *, was_full: bool, left_to_others: bool) -> None:
        if left_to_others:
            self.claims_that_left_tasks += 1
        else:
            self.claims_that_left_tasks = 0
        if not was_full:  # The known work is used up, unless more was announced during the claim.
            self.expects_work = self.announced_since_claim is Announced.CERTAIN_WORK

    @property
    def is_aware_of_work(self) -> bool:
        """Whether a further announcement would change nothing."""
        return self.announced_since_claim is Announced.CERTAIN_WORK and self.expects_work and not self.is_suspended

    def serves(self, *, paced: bool) -> bool:
        """Whether a connection can get a turn here. A paced one can only if its claim would not be speculative."""
        if self.is_suspended:
            return False
        return not paced or (self.expects_work and self.pacing is Pacing.WORK)

    def first(self) -> Request | None:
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
        """Whether the last claim left tasks to other workers, and one with a free slot has not yet had its turn.

        The claim's own connection is not back on the waitlist yet.
        """
        if not self.claims_that_left_tasks:
            return False
        with_free_slot = sum(connection.free_slots > 0 for connection in (*self.waiting, *self.paced))
        return self.claims_that_left_tasks <= with_free_slot

    def has_free_slot_besides(self, connection: Connection) -> bool:
        return any(other.free_slots and other is not connection for other in (*self.waiting, *self.paced))


@dataclass(eq=False, slots=True)
class Queue:
    """A queue, or all queues of a STRICT session."""

    key: QueueKey
    application: Application
    number: int  # unique; breaks ties in the heap
    last_turn: int  # the application's `turns` when this queue was last served
    waitlist_count: int = 0
    servable_waitlists: dict[Waitlist, None] = field(default_factory=dict)
    is_in_rotation: bool = False


@dataclass(eq=False, slots=True)
class Application:
    name: str
    round: int  # the round in which it gets its next turn
    last_served: int  # a rising number, not a time
    connection_count: int = 0
    is_claiming: bool = False
    is_throttled: bool = False
    queues: dict[QueueKey, Queue] = field(default_factory=dict)
    servable_queue_count: int = 0
    turns: int = 0
    # A heap of (last turn, number, queue). A queue that is no longer servable stays in it until it reaches the top.
    rotation: list[tuple[int, int, Queue]] = field(default_factory=list)

    def add_to_rotation(self, queue: Queue) -> None:
        if not queue.is_in_rotation:
            heapq.heappush(self.rotation, (queue.last_turn, queue.number, queue))
            queue.is_in_rotation = True

    def next_queue(self) -> Queue:
        while True:
            _last_turn, _number, queue = self.rotation[0]
            if queue.servable_waitlists:
                return queue
            heapq.heappop(self.rotation)
            queue.is_in_rotation = False

    def take_turn(self) -> None:
        _last_turn, _number, queue = heapq.heappop(self.rotation)
        self.turns += 1
        queue.last_turn = self.turns
        queue.is_in_rotation = False
        self.add_to_rotation(queue)


class ApplicationRoundRobin:
    def __init__(self) -> None:
        self.applications: dict[str, Application] = {}
        self._servable: dict[Application, None] = {}
        self._round = 0
        self._numbers = count(1)

    @property
    def has_servable_request(self) -> bool:
        return bool(self._servable)

    def application(self, name: str) -> Application:
        if name not in self.applications:
            self.applications[name] = Application(name, round=self._round + 1, last_served=next(self._numbers))
        return self.applications[name]

    def queue(self, application: Application, key: QueueKey) -> Queue:
        if key not in application.queues:  # a new queue starts behind all others
            application.queues[key] = Queue(key, application, next(self._numbers), last_turn=application.turns)
        return application.queues[key]

    def first(self, running_attempts: Mapping[str, int]) -> tuple[Waitlist, Connection]:
        """Returns the waitlist and the connection whose turn is next. Requires `has_servable_request`."""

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
        application.is_claiming = False
        self.refresh_application(application)
        self.drop_if_unused(application)

    def refresh(self, waitlists: Iterable[Waitlist]) -> None:
        """Records whether these waitlists, their queues and their applications are servable, after a change."""
        for waitlist in waitlists:
            queue, application = waitlist.queue, waitlist.queue.application
            is_servable = waitlist.first() is not None
            was_servable = waitlist in queue.servable_waitlists
            if is_servable == was_servable:
                continue
            was_queue_servable = bool(queue.servable_waitlists)
            if is_servable:
                queue.servable_waitlists[waitlist] = None
                application.add_to_rotation(queue)
            else:
                del queue.servable_waitlists[waitlist]
            if was_queue_servable != bool(queue.servable_waitlists):
                application.servable_queue_count += 1 if is_servable else -1
                self.refresh_application(application)

    def refresh_application(self, application: Application) -> None:
        if application.servable_queue_count == 0 or application.is_claiming or application.is_throttled:
            self._servable.pop(application, None)
        elif application not in self._servable:
            application.round = max(application.round, self._round)
            self._servable[application] = None

    def drop_if_unused(self, application: Application) -> None:
        """Forgets an application without connections, but not during a claim: a new connection could start a second."""
        if application.connection_count == 0 and not application.is_claiming:
            del self.applications[application.name]
