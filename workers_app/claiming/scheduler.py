"""The fair claim scheduler: decides which connection may ask the database for tasks next. No I/O.

It is told what happened (`request`, `finished`, `clear`) and when, in monotonic seconds. It answers which claims to run
(`next`) and when to ask again (`next_wake_up`). It knows no tasks: a claim may come back empty, and nothing that it
remembers or forgets can authorise anything. `rounds.py` decides whose turn it is.

**Requests.** A connection has one request or none. It holds a place from its request to the end of its claim, and asks
again by itself while it has free capacity. Where all places are taken it waits unqueued for the next cycle and is then
queued before any later request; a request that no claim could serve now gives up its place if others wait.

**Pace.** A connection has a few speculative claims per scan cycle. A claim is not speculative if there is a reason to
expect work: the connection's last claim came back full and capacity was freed since, or a hint told of work in this
very line and no claim there has come back short since. `Pacing.LITERAL` counts every claim. A connection with more
queues than claims cannot probe them all in a cycle: `left_out` names those that wait for that alone, so that one cheap
look can tell which of them have work.

**Empty answers.** A line whose claim came back empty rests until the scan cycle ends, a hint clears it, or it is the
one used longest ago among more than can be remembered. A line is one namespace, one queue (or set), one exact
capability set, one declaration on resource keys; a session that could take no urgent task now (its slots are kept for
normal work) stands in a line of its own, because its empty answer says nothing about urgent ones.

A step costs a few dictionary operations for each queue of the one connection that it concerns and a look over the
applications that wait; never a walk over all connections, but at the start of a cycle and where places have run out.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass
from itertools import count

from tasks_app.limits import EMPTY_ANSWERS_MAX
from tasks_app.rules.attempt_items import Claimant
from tasks_app.states import Policy
from workers_app.claiming.rounds import Application, Connection, Line, LineKey, Pacing, Standing, Turns

_Scope = tuple[str, str]


@dataclass(frozen=True, slots=True)
class SchedulerLimits:
    claims_at_once: int = 4
    requests_max: int = 128  # waiting and running together
    claims_per_cycle: int = 4  # of one connection
    tasks_per_claim_max: int = 32
    cycle_seconds: float = 1.0
    empty_answers_max: int = EMPTY_ANSWERS_MAX
    pacing: Pacing = Pacing.WORK


@dataclass(frozen=True, slots=True)
class ClaimTurn:
    """One claim to be run now: at most `limit` tasks, of one queue (AGED) or across the queues (STRICT).

    At most `urgent_limit` of them may have a priority above 0; None is no such bound. `counted`: it is one of the
    connection's claims of this cycle.
    """

    number: int
    connection_id: Hashable
    claimant: Claimant
    queue_ids: tuple[str, ...]
    limit: int
    urgent_limit: int | None
    counted: bool


@dataclass(frozen=True, slots=True)
class Occupancy:
    """For the metrics: requests that have a place (`waiting` and `running`) and those that have none."""

    waiting: int
    running: int
    unqueued: int
    empty_answers: int


class ClaimScheduler:
    """Not thread-safe: it belongs to the node's event loop."""

    def __init__(self, limits: SchedulerLimits | None = None) -> None:
        self.limits = limits or SchedulerLimits()
        self._turns = Turns()
        self._connections: dict[Hashable, Connection] = {}
        self._lines: dict[LineKey, Line] = {}
        self._lines_by_scope: dict[_Scope, dict[Line, None]] = {}
        self._empty: OrderedDict[Line, None] = OrderedDict()  # used longest ago first
        self._places: dict[Connection, None] = {}
        self._paced: dict[Connection, None] = {}
        self._unqueued: OrderedDict[Connection, int] = OrderedDict()  # -> the cycle in which it found no place
        self._running: dict[int, tuple[ClaimTurn, Connection, Line]] = {}
        self._tickets = count(1)
        self._cycle = 0
        self._cycle_began: float | None = None
        self._shut_down = False

    # -- Connections

    def register(self, connection_id: Hashable, claimant: Claimant) -> None:
        """A connection has said hello. It wants nothing yet. Raises ValueError if the id is in use."""
        if connection_id in self._connections:
            raise ValueError(f"connection {connection_id!r} is registered already")
        application = self._turns.application(claimant.application_id)
        application.connections += 1
        line_sets = self._line_sets(application, claimant)
        self._connections[connection_id] = Connection(connection_id, claimant, application, line_sets)

    def unregister(self, connection_id: Hashable) -> None:
        """The connection is gone. A claim that is running for it still takes its application's and the node's room
        until `finished`. Unknown ids are ignored: a close may be noticed twice."""
        connection = self._connections.pop(connection_id, None)
        if connection is None:
            return
        connection.capacity = 0
        self._withdraw(connection)
        for lines in connection.line_sets:
            for line in lines:
                self._drop_member(line)
        connection.application.connections -= 1
        self._turns.drop_if_unused(connection.application)
        self._queue_unqueued()

    def request(
        self, connection_id: Hashable, capacity: int, now: float, *, urgent_capacity: int | None = None
    ) -> None:
        """The connection can take `capacity` tasks more, at most `urgent_capacity` of them urgent (STRICT; None: all).

        Call it whenever that changes; 0 withdraws the request. `finished` subtracts the tasks of a running claim.
        """
        if capacity < 0:
            raise ValueError("capacity must not be negative")
        self._advance(now)
        connection = self._connections[connection_id]
        connection.freed = connection.freed or capacity > connection.capacity
        connection.capacity = capacity
        connection.urgent_capacity = urgent_capacity
        if self._shut_down or connection.standing is Standing.RUNNING:
            return
        if capacity == 0:
            self._withdraw(connection)
            self._queue_unqueued()
        elif connection.standing is Standing.IDLE:
            self._queue(connection)
        elif connection.standing is not Standing.UNQUEUED:
            may_claim_again = connection.standing is Standing.PACED and not self._has_spent_its_claims(connection)
            if may_claim_again or connection.lines != connection.lines_to_stand_in:
                self._leave(connection)
                self._enter(connection)

    # -- Claims

    def next(self, now: float, running_attempts: Mapping[str, int] | None = None) -> list[ClaimTurn]:
        """The claims to be run now, in order; each is to be reported by `finished`, whatever becomes of it.

        `running_attempts` by application decides where turns coincide.
        """
        self._advance(now)
        turns: list[ClaimTurn] = []
        while (first := self._first(running_attempts)) is not None:
            turns.append(self._turn(*first))
        return turns

    def next_of(
        self, connection_id: Hashable, capacity: int, now: float, running_attempts: Mapping[str, int] | None = None
    ) -> ClaimTurn | None:
        """The next claim, if it is this connection's once it can take `capacity` tasks: slots that get free in the very
        transaction that claims for them. None: it is not, and nothing has changed.
        """
        connection = self._connections[connection_id]
        if connection.standing is Standing.RUNNING or self._shut_down:
            return None
        before = connection.capacity
        self.request(connection_id, capacity, now, urgent_capacity=connection.urgent_capacity)
        first = self._first(running_attempts)
        if first is not None and first[1] is connection:
            return self._turn(*first)
        self.request(connection_id, before, now, urgent_capacity=connection.urgent_capacity)
        return None

    def _first(self, running_attempts: Mapping[str, int] | None) -> tuple[Line, Connection] | None:
        """The line and connection of the next claim, if one may run now."""
        if not self._turns.any_open or len(self._running) >= self.limits.claims_at_once:
            return None
        return self._turns.first(running_attempts or {})

    def finished(self, turn: ClaimTurn, claimed: int | None, now: float, *, dry: bool = False) -> None:
        """The claim has ended: `claimed` tasks were reserved; None if it failed or was not run.

        `dry`: the claim saw that nothing else of this line can be claimed now, so that the answer is as good as an
        empty one. The connection goes on wanting what it has not got; where it counts urgent slots, tell the new count
        by `request`. Raises ValueError for a turn that is not running.
        """
        if turn.number not in self._running:
            raise ValueError(f"claim {turn.number} is not running")
        if claimed is not None and not 0 <= claimed <= turn.limit:
            raise ValueError(f"claimed {claimed} of at most {turn.limit}")
        self._advance(now)
        _, connection, line = self._running.pop(turn.number)
        connection.last_full = claimed == turn.limit
        if not connection.last_full:
            line.promising = line.promised
        if claimed is None:
            # The claim failed. The next try waits for the next cycle, so that a database in trouble is not stormed.
            connection.claims, connection.claims_cycle = self.limits.claims_per_cycle, self._cycle
        else:
            connection.capacity = max(0, connection.capacity - claimed)
            if connection.urgent_capacity is not None:
                connection.urgent_capacity = max(0, connection.urgent_capacity - claimed)
            if (claimed == 0 or dry) and not line.hinted and line.members:
                self._remember_empty(line)
        self._turns.refresh([line])
        self._turns.ended(connection.application)
        self._places.pop(connection, None)
        connection.standing = Standing.IDLE
        self._queue_unqueued()
        if connection.capacity and not self._shut_down:
            self._queue(connection)

    def pause(self, application_id: str, *, paused: bool) -> None:
        """Leaves an application out of the rounds, or lets it join them again. It saves up no turns meanwhile."""
        application = self._turns.applications.get(application_id)
        if application is not None:
            application.paused = paused
            self._turns.refresh_application(application)

    # -- Hints

    def clear(
        self,
        *,
        queue_id: str | None = None,
        namespace_id: str | None = None,
        application_id: str | None = None,
        handler_ref: int | None = None,
        resource_key: bool = False,
        work_known: bool = True,
    ) -> None:
        """Something changed: forgets the empty answers that it affects, and distrusts those of running claims.

        A task was accepted, came due or was given back: tell its queue, with `handler_ref` and `resource_key` as the
        task has them, and lines that could not take it are left alone. A permit was freed: tell the queue, namespace or
        application whose it is. Without any scope, everything. `work_known` False: to look is still speculative.
        """
        named = (("queue", queue_id), ("namespace", namespace_id), ("application", application_id))
        scopes = [(kind, name) for kind, name in named if name is not None]
        nearest = self._lines_by_scope.get(scopes[0], {}) if scopes else self._lines.values()
        for line in tuple(nearest):
            if line.promised and line.promising and not line.empty:
                continue  # it expects work already; a batch sends a hint for every task
            if handler_ref is not None and handler_ref not in line.key.handler_refs:
                continue
            if (resource_key and not line.key.resource_keys) or not set(scopes).issubset(_scopes_of(line)):
                continue
            line.hinted = True
            if work_known:
                line.promising = line.promised = True
            self._forget_empty(line)
            self._turns.refresh([line])

    def left_out(self) -> frozenset[str]:
        """Queues that nobody may ask for tasks before the next cycle, only because all their connections have spent
        their claims. Report those that have work with `clear`."""
        if self.limits.pacing is Pacing.LITERAL:
            return frozenset()
        lines = {line for connection in self._paced for line in connection.lines if not line.empty}
        return frozenset(queue_id for line in lines if line.first() is None for queue_id in line.key.queue_ids)

    # -- The node

    def next_wake_up(self, now: float) -> float | None:
        """When to call `next` although nothing happens: `now`, the start of the next cycle, or None (nobody waits)."""
        if self._turns.any_open and len(self._running) < self.limits.claims_at_once:
            return now
        if self._cycle_began is None or not (self._places or self._unqueued):
            return None
        return self._cycle_began + self.limits.cycle_seconds

    def shut_down(self) -> None:
        """Cancels the waiting requests and orders no more claims. Running ones are still reported by `finished`."""
        self._shut_down = True
        for connection in (*self._places, *self._unqueued):
            self._withdraw(connection)

    @property
    def occupancy(self) -> Occupancy:
        return Occupancy(
            waiting=len(self._places) - len(self._running),
            running=len(self._running),
            unqueued=len(self._unqueued),
            empty_answers=len(self._empty),
        )

    # -- Cycles and pace

    def _advance(self, now: float) -> None:
        if self._cycle_began is None:
            self._cycle_began = now
        cycles = int((now - self._cycle_began) // self.limits.cycle_seconds)
        if cycles < 1:
            return
        self._cycle_began += cycles * self.limits.cycle_seconds
        self._cycle += cycles
        rested = tuple(self._empty)
        for line in rested:
            self._forget_empty(line)
        self._turns.refresh(rested)
        for connection in tuple(self._paced):
            self._leave(connection)
            self._enter(connection)
        self._queue_unqueued()

    def _has_spent_its_claims(self, connection: Connection) -> bool:
        if connection.claims_cycle != self._cycle or connection.claims < self.limits.claims_per_cycle:
            return False
        return self.limits.pacing is Pacing.LITERAL or not connection.has_work

    def _turn(self, line: Line, connection: Connection) -> ClaimTurn:
        self._turns.take(line)
        counted = self.limits.pacing is Pacing.LITERAL or not (line.promising or connection.has_work)
        if counted:
            if connection.claims_cycle != self._cycle:
                connection.claims, connection.claims_cycle = 0, self._cycle
            connection.claims += 1
        limit = min(connection.capacity, self.limits.tasks_per_claim_max)
        urgent = connection.urgent_capacity
        turn = ClaimTurn(
            number=next(self._tickets),
            connection_id=connection.id,
            claimant=connection.claimant,
            queue_ids=line.key.queue_ids,
            limit=limit,
            urgent_limit=None if urgent is None else min(urgent, limit),
            counted=counted,
        )
        connection.freed = False
        line.hinted = line.promised = False
        self._leave(connection)
        connection.standing = Standing.RUNNING
        self._running[turn.number] = (turn, connection, line)
        return turn

    # -- Requests

    def _queue(self, connection: Connection) -> None:
        """Gives the connection's request a place, or leaves it unqueued."""
        others_waited_longer = next(iter(self._unqueued.values()), self._cycle) < self._cycle
        if others_waited_longer or not self._make_room():
            self._leave_unqueued(connection)
        else:
            self._places[connection] = None
            self._enter(connection)

    def _queue_unqueued(self) -> None:
        """Places for those who found none in an earlier cycle, in the order in which they asked."""
        while self._unqueued:
            connection, cycle = next(iter(self._unqueued.items()))
            if cycle == self._cycle or not self._make_room():
                return
            del self._unqueued[connection]
            self._places[connection] = None
            self._enter(connection)

    def _make_room(self) -> bool:
        """True if there is a free place, if need be that of a request which no claim could serve now."""
        if len(self._places) < self.limits.requests_max:
            return True
        resting = next((connection for connection in self._places if self._rests(connection)), None)
        if resting is None:
            return False
        self._withdraw(resting)
        self._leave_unqueued(resting)
        return True

    def _rests(self, connection: Connection) -> bool:
        if connection.standing is Standing.RUNNING:
            return False
        paced = connection.standing is Standing.PACED
        return connection.application.paused or not any(line.serves(paced=paced) for line in connection.lines)

    def _leave_unqueued(self, connection: Connection) -> None:
        connection.standing = Standing.UNQUEUED
        self._unqueued[connection] = self._cycle

    def _withdraw(self, connection: Connection) -> None:
        """Withdraws the request and frees its place, unless its claim is running."""
        if connection.standing is Standing.RUNNING:
            return
        self._leave(connection)
        self._places.pop(connection, None)
        self._unqueued.pop(connection, None)
        connection.standing = Standing.IDLE

    def _enter(self, connection: Connection) -> None:
        """Puts the connection at the end of its lines."""
        paced = self._has_spent_its_claims(connection)
        connection.standing = Standing.PACED if paced else Standing.WAITING
        connection.lines = connection.lines_to_stand_in
        ticket = next(self._tickets)
        if paced:
            self._paced[connection] = None
        for line in connection.lines:
            (line.paced if paced else line.waiting)[connection] = ticket
            if line.empty:
                self._empty.move_to_end(line)
        self._turns.refresh(connection.lines)

    def _leave(self, connection: Connection) -> None:
        lines, connection.lines = connection.lines, ()
        self._paced.pop(connection, None)
        for line in lines:
            line.waiting.pop(connection, None)
            line.paced.pop(connection, None)
        self._turns.refresh(lines)

    # -- Lines

    def _line_sets(self, application: Application, claimant: Claimant) -> tuple[tuple[Line, ...], ...]:
        """The lines for a connection that could take an urgent task, then those for one that could not.

        In a STRICT namespace a claim looks across all queues of the session, so it is one line; in an AGED one it is
        one line for each queue, and no slot is kept for normal work.
        """
        handler_refs = frozenset(claimant.handler_refs)  # shared by the lines: there may be thousands in each
        if claimant.policy == Policy.STRICT:
            queue_set = tuple(sorted(claimant.queue_ids))
            return tuple(
                (self._line(application, claimant, handler_refs, queue_set, takes_urgent),)
                for takes_urgent in (True, False)
            )
        queues = dict.fromkeys(claimant.queue_ids)
        return (tuple(self._line(application, claimant, handler_refs, (queue_id,), True) for queue_id in queues),)

    def _line(
        self,
        application: Application,
        claimant: Claimant,
        handler_refs: frozenset[int],
        queue_ids: tuple[str, ...],
        takes_urgent: bool,
    ) -> Line:
        key = LineKey(claimant.namespace_id, queue_ids, handler_refs, claimant.resource_keys, takes_urgent)
        line = self._lines.get(key)
        if line is None:
            queue = self._turns.queue(application, (claimant.namespace_id, queue_ids))
            queue.lines += 1
            line = self._lines[key] = Line(key, queue, self.limits.pacing)
            for scope in _scopes_of(line):
                self._lines_by_scope.setdefault(scope, {})[line] = None
        line.members += 1
        return line

    def _drop_member(self, line: Line) -> None:
        line.members -= 1
        if line.members:
            return
        self._forget_empty(line)
        del self._lines[line.key]
        for scope in _scopes_of(line):
            lines = self._lines_by_scope[scope]
            del lines[line]
            if not lines:
                del self._lines_by_scope[scope]
        line.queue.lines -= 1
        if not line.queue.lines:
            del line.queue.application.queues[line.queue.key]

    def _remember_empty(self, line: Line) -> None:
        line.empty = True
        self._empty[line] = None
        if len(self._empty) > self.limits.empty_answers_max:
            oldest = next(iter(self._empty))
            self._forget_empty(oldest)
            self._turns.refresh([oldest])

    def _forget_empty(self, line: Line) -> None:
        line.empty = False
        self._empty.pop(line, None)


def _scopes_of(line: Line) -> Iterable[_Scope]:
    yield from (("queue", queue_id) for queue_id in line.key.queue_ids)
    yield "namespace", line.key.namespace_id
    yield "application", line.queue.application.name
