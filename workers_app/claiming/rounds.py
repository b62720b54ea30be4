"""Decides whose turn it is to claim: applications in rounds, their queues in turn, connections in order of request.

    application   one claim per round, and one at a time
      queue       in turn inside its application; in a STRICT namespace the queue set of its sessions
        line      connections that any claim would answer alike, in the order of their requests

Inside a round the application with fewer running attempts goes first, then the one served longest ago. An application
that could not be served for a while joins the current round, a new one the next: no turns are saved up, and none are
won by leaving and coming back. So while two applications both wait, neither gets more than two turns between two turns
of the other, however many queues and connections they have.

`scheduler.py` decides which connection stands in which line and when a line rests; this module picks among open lines.
"""

from __future__ import annotations

import heapq
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum
from itertools import count
from typing import NamedTuple

from tasks_app.rules.attempt_items import Claimant

QueueKey = tuple[str, tuple[str, ...]]  # (namespace, queue ids)


class LineKey(NamedTuple):
    namespace_id: str
    queue_ids: tuple[str, ...]
    handler_refs: frozenset[int]
    resource_keys: bool
    takes_urgent: bool


class Pacing(StrEnum):
    """What the pace of a connection counts (`ORBIT_CLAIM_PACING`)."""

    WORK = "work"  # speculative claims
    LITERAL = "literal"  # every claim


class Standing(Enum):
    """Where a connection is with its request."""

    IDLE = "wants nothing"
    WAITING = "in its lines, with claims left in this cycle"
    PACED = "in its lines, without: only a promising line serves it"
    UNQUEUED = "without a place"
    RUNNING = "its claim is running"


@dataclass(eq=False, slots=True)
class Connection:
    """A registered connection and its request."""

    id: Hashable
    claimant: Claimant
    application: Application
    line_sets: tuple[tuple[Line, ...], ...]  # its lines if it could take an urgent task; if it could not
    lines: tuple[Line, ...] = ()  # where it stands now
    standing: Standing = Standing.IDLE
    capacity: int = 0
    urgent_capacity: int | None = None
    claims: int = 0  # counted ones, in the cycle `claims_cycle`
    claims_cycle: int = -1
    last_full: bool = False  # its last claim got all that it asked for
    freed: bool = False  # it has freed capacity since its last claim began

    @property
    def lines_to_stand_in(self) -> tuple[Line, ...]:
        return self.line_sets[-1 if self.urgent_capacity == 0 else 0]

    @property
    def has_work(self) -> bool:
        """There was more than it could take, and now it can take more."""
        return self.last_full and self.freed


@dataclass(eq=False, slots=True)
class Line:
    """Connections that any claim would answer alike."""

    key: LineKey
    queue: Queue
    pacing: Pacing
    members: int = 0  # registered connections, waiting or not
    waiting: dict[Connection, int] = field(default_factory=dict)  # -> ticket; tickets rise, so the first is the oldest
    paced: dict[Connection, int] = field(default_factory=dict)
    empty: bool = False  # its last claim found nothing, so it rests
    promising: bool = False  # there was a hint of work that no claim has used up
    hinted: bool = False  # a hint came since its last claim began, whose answer may be out of date
    promised: bool = False  # one of those hints was of known work

    def serves(self, *, paced: bool) -> bool:
        """True if a claim may be made here for a connection that has, or has not, spent its claims of this cycle."""
        return not self.empty and (not paced or (self.promising and self.pacing is Pacing.WORK))

    def first(self) -> tuple[Connection, int] | None:
        """The oldest request that a claim in this line may serve now, with its ticket."""
        if self.empty or not (self.waiting or self.paced):
            return None
        oldest = next(iter(self.waiting.items()), None)
        paced = next(iter(self.paced.items()), None) if self.serves(paced=True) else None
        return paced if oldest is None or (paced is not None and paced[1] < oldest[1]) else oldest


@dataclass(eq=False, slots=True)
class Queue:
    """A queue, or the queue set of a STRICT session. Queues take turns inside their application."""

    key: QueueKey
    application: Application
    number: int
    last_turn: int
    lines: int = 0
    open_lines: dict[Line, None] = field(default_factory=dict)
    listed: bool = False  # in its application's heap


@dataclass(eq=False, slots=True)
class Application:
    """An application with connections. Applications are served in rounds."""

    name: str
    round: int
    last_served: int
    connections: int = 0
    running: bool = False  # one of its claims is running
    paused: bool = False
    queues: dict[QueueKey, Queue] = field(default_factory=dict)
    open_queues: int = 0
    turns: int = 0
    due: list[tuple[int, int, Queue]] = field(default_factory=list)  # heap of (last turn, number, queue), some closed

    def list_queue(self, queue: Queue) -> None:
        if not queue.listed:
            heapq.heappush(self.due, (queue.last_turn, queue.number, queue))
            queue.listed = True

    def next_queue(self) -> Queue:
        """The open queue whose turn was longest ago."""
        while not self.due[0][2].open_lines:
            heapq.heappop(self.due)[2].listed = False
        return self.due[0][2]

    def take_turn(self) -> None:
        """The next queue takes its turn and goes behind all others."""
        queue = heapq.heappop(self.due)[2]
        self.turns += 1
        queue.last_turn = self.turns
        queue.listed = False
        self.list_queue(queue)


class Turns:
    """The open applications, and whose turn is next among them."""

    def __init__(self) -> None:
        self.applications: dict[str, Application] = {}
        self._open: dict[Application, None] = {}  # could be served now
        self._round = 0
        self._numbers = count(1)

    @property
    def any_open(self) -> bool:
        return bool(self._open)

    def application(self, name: str) -> Application:
        if name not in self.applications:
            self.applications[name] = Application(name, round=self._round + 1, last_served=next(self._numbers))
        return self.applications[name]

    def queue(self, application: Application, key: QueueKey) -> Queue:
        if key not in application.queues:  # a new queue starts behind all others
            application.queues[key] = Queue(key, application, next(self._numbers), last_turn=application.turns)
        return application.queues[key]

    def first(self, running_attempts: Mapping[str, int]) -> tuple[Line, Connection]:
        """The line and connection whose turn it is. Requires `any_open`."""
        application = min(
            self._open, key=lambda each: (each.round, running_attempts.get(each.name, 0), each.last_served)
        )
        requests = ((request, line) for line in application.next_queue().open_lines if (request := line.first()))
        (connection, _), line = min(requests, key=lambda pair: pair[0][1])
        return line, connection

    def take(self, line: Line) -> None:
        """Uses up the turn that `first` returned. The caller takes the connection out of its lines."""
        application = line.queue.application
        application.take_turn()
        self._round = application.round
        application.round += 1
        application.last_served = next(self._numbers)
        application.running = True
        self.refresh_application(application)

    def ended(self, application: Application) -> None:
        """The application's claim has ended."""
        application.running = False
        self.refresh_application(application)
        self.drop_if_unused(application)

    def refresh(self, lines: Iterable[Line]) -> None:
        """Opens or closes these lines, their queues and their applications, by what they can serve now."""
        for line in lines:
            queue, application = line.queue, line.queue.application
            opens = line.first() is not None
            if opens == (line in queue.open_lines):
                continue
            was_open = bool(queue.open_lines)
            if opens:
                queue.open_lines[line] = None
                application.list_queue(queue)
            else:
                del queue.open_lines[line]
            if was_open != bool(queue.open_lines):
                application.open_queues += 1 if opens else -1
                self.refresh_application(application)

    def refresh_application(self, application: Application) -> None:
        if application.open_queues == 0 or application.running or application.paused:
            self._open.pop(application, None)
        elif application not in self._open:
            application.round = max(application.round, self._round)
            self._open[application] = None

    def drop_if_unused(self, application: Application) -> None:
        # A claim that is running keeps it, so that "one at a time" holds for connections that come before it ends.
        if application.connections == 0 and not application.running:
            del self.applications[application.name]
