"""A STRICT namespace as a reader of docs/guides/priorities.md would run it by hand, and a random driver.

The model says what a claim may bring and which reservations give way; `Driver` is what is held to it. The model shares
no code with the product: sums of weights are counted, slots are counted, and reservations go one at a time.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import Protocol

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

HANDLERS = ("a", "b")
WEIGHTS = (3, 1, 1)
QUEUES = range(len(WEIGHTS))
MAX_STARTS = 3
MAX_YIELDS = 2
MIN_DELTA = 2
PRIORITIES = (-9, -2, 0, 0, 1, 2, 5, 9)
# Chooses among what exists at that step. A strategy made for each step would cost more than the step itself.
PICK = st.integers(0, 255)


def one_of[T](choices: Sequence[T], pick: int) -> T:
    return choices[pick % len(choices)]


@dataclass(eq=False)
class ModelSession:
    number: int
    queues: frozenset[int]
    handlers: frozenset[str]
    capacity: int
    normal_reserved_slots: int


@dataclass(eq=False)
class ModelTask:
    """`state` is waiting, reserved, running or over; `claimed` counts claims, so that the largest is the newest."""

    task_id: str
    queue: int
    handler: str
    priority: int
    state: str = "waiting"
    delayed: bool = False
    yields: int = 0
    yieldable: bool = True
    starts: int = 0
    claimed: int = 0
    session: ModelSession | None = None


class Driver(Protocol):
    """The product, pure or on a database, as the machine drives it."""

    def submit(self, queue: int, handler: str, priority: int) -> str: ...
    def places(self) -> Mapping[str, tuple[int, str]]:
        """Where each task stands in the line of its queue: ascending is the order."""

    def claim(self, session: ModelSession, limit: int, urgent_limit: int | None) -> list[str]: ...
    def start(self, task_id: str) -> None: ...
    def refuses_to_start(self, task_id: str) -> bool:
        """Whether the last holder of a task, who does not know yet that it was taken away, is refused."""

    def finish(self, task_id: str, *, succeeded: bool) -> None:
        """A failure is repeated at once."""

    def release(self, task_id: str) -> None: ...
    def cancel(self, task_id: str) -> None: ...
    def give_way(self, session: ModelSession, believed: Sequence[ModelTask], free_urgent: int | None) -> list[str]:
        """`believed` is what the node takes for the session's unstarted reservations, oldest claim first; started
        meanwhile is one that the model has as running.
        """

    def end_delay(self, task_id: str) -> None: ...
    def pause(self, queue: int, *, paused: bool) -> None: ...
    def assert_like(self, tasks: Sequence[ModelTask]) -> None: ...


@dataclass
class Model:
    sessions: list[ModelSession] = field(default_factory=list)
    tasks: list[ModelTask] = field(default_factory=list)
    paused: set[int] = field(default_factory=set)
    claims: int = 0

    def held(self, session: ModelSession, *states: str) -> list[ModelTask]:
        wanted = states or ("reserved", "running")
        mine = [task for task in self.tasks if task.session is session and task.state in wanted]
        return sorted(mine, key=lambda task: task.claimed)

    def free(self, session: ModelSession) -> int:
        return session.capacity - len(self.held(session))

    def urgent_max(self, session: ModelSession) -> int | None:
        """How many slots tasks above 0 may hold; None: all."""
        if not session.normal_reserved_slots:
            return None
        return max(0, session.capacity - session.normal_reserved_slots)

    def urgent_free(self, session: ModelSession) -> int | None:
        most = self.urgent_max(session)
        return None if most is None else max(0, most - sum(task.priority > 0 for task in self.held(session)))

    def claimable(self, session: ModelSession) -> list[ModelTask]:
        return [
            task
            for task in self.tasks
            if task.state == "waiting"
            and not task.delayed
            and task.queue in session.queues - self.paused
            and task.handler in session.handlers
        ]

    # -- Claims

    def check_claim(
        self,
        session: ModelSession,
        limit: int,
        taken: Sequence[ModelTask],
        places: Mapping[str, tuple[int, str]],
        weights: Sequence[int],
    ) -> None:
        """Every tier in turn gets what the tiers above leave it, its queues their shares, each in its own order."""
        candidates = self.claimable(session)
        urgent = self.urgent_free(session)
        assert set(taken) <= set(candidates), "only what the session may claim"
        assert [t.priority for t in taken] == sorted((t.priority for t in taken), reverse=True)
        for priority in sorted({task.priority for task in candidates}, reverse=True):
            room = limit if priority <= 0 or urgent is None else min(limit, urgent)
            lines = {
                queue: sorted(
                    (task for task in candidates if task.priority == priority and task.queue == queue),
                    key=lambda task: places[task.task_id],
                )
                for queue in QUEUES
            }
            lines = {queue: line for queue, line in lines.items() if line}
            mine = [task for task in taken if task.priority == priority]
            assert len(mine) == min(room, sum(map(len, lines.values()))), f"P{priority}: {room} free, {len(mine)} taken"
            floors = {queue: max(1, room * weights[queue] // sum(weights[other] for other in lines)) for queue in lines}
            for queue, line in lines.items():
                part = [task for task in mine if task.queue == queue]
                assert part == line[: len(part)], "inside a queue the line is kept"
                if sum(floors.values()) <= room:
                    assert len(part) >= min(len(line), floors[queue]), "its share, rounded down, at least one"
                elif len(lines) <= room:
                    assert part, "at least one while the limit allows"
            limit -= len(mine)
            if priority > 0 and urgent is not None:
                urgent -= len(mine)

    def claim(self, session: ModelSession, taken: Sequence[ModelTask]) -> None:
        for task in taken:
            self.claims += 1
            task.state, task.session, task.claimed = "reserved", session, self.claims

    # -- Yields

    def giving_way(self, session: ModelSession) -> list[ModelTask]:
        """One urgent task after the other looks for the lowest, then newest reservation that it may replace."""
        if self.free(session) > 0:
            return []
        left = [task for task in self.held(session, "reserved") if task.yieldable]
        going: list[ModelTask] = []
        most = self.urgent_max(session)
        urgent_held = sum(task.priority > 0 for task in self.held(session))
        for urgent in sorted(self.claimable(session), key=lambda task: -task.priority):
            replaceable = [
                task
                for task in left
                if urgent.priority - task.priority >= MIN_DELTA
                and (
                    most is None
                    or urgent.priority <= 0
                    or task.priority > 0  # the number of urgent ones stays what it is
                    or urgent_held < most
                )
            ]
            if not replaceable:
                continue
            gone = min(replaceable, key=lambda task: (task.priority, -task.claimed))
            urgent_held += (urgent.priority > 0) - (gone.priority > 0)
            left.remove(gone)
            going.append(gone)
        return going

    def give_way(self, going: Sequence[ModelTask]) -> None:
        for task in going:
            task.state, task.session, task.delayed = "waiting", None, True
            task.yields += 1
            task.yieldable = task.yields < MAX_YIELDS


class StrictMachine(RuleBasedStateMachine):
    """Sessions come and go, tasks are submitted, claimed, started, finished, released, yielded and cancelled."""

    new_driver: Callable[[Sequence[int]], Driver]  # from the weights of the queues

    @initialize(weights=st.permutations(WEIGHTS), capacity=st.integers(1, 4), reserved=st.sampled_from([0, 1]))
    def make(self, weights: list[int], capacity: int, reserved: int) -> None:
        self.weights = weights
        self.model = Model([ModelSession(1, frozenset(QUEUES), frozenset(HANDLERS), capacity, reserved)])
        self.driver = self.new_driver(weights)

    def chosen(self, pick: int, *states: str) -> ModelTask:
        return one_of([task for task in self.model.tasks if task.state in states], pick)

    def any_in(self, *states: str) -> bool:
        return any(task.state in states for task in self.model.tasks)

    # -- Sessions

    @precondition(lambda self: len(self.model.sessions) < 3)
    @rule(
        queues=st.sampled_from([frozenset(QUEUES), frozenset({0, 1}), frozenset({2})]),
        handlers=st.sampled_from([frozenset(HANDLERS), frozenset("a")]),
        capacity=st.integers(1, 4),
        normal_reserved_slots=st.sampled_from([0, 0, 1, 2]),
    )
    def connect(
        self, queues: frozenset[int], handlers: frozenset[str], capacity: int, normal_reserved_slots: int
    ) -> None:
        number = max((session.number for session in self.model.sessions), default=0) + 1
        self.model.sessions.append(ModelSession(number, queues, handlers, capacity, normal_reserved_slots))

    @precondition(lambda self: self.model.sessions)
    @rule(pick=PICK)
    def leave(self, pick: int) -> None:
        """A drained session: what it had not started goes back, what runs ends first."""
        session = one_of(self.model.sessions, pick)
        for task in self.model.held(session):
            if task.state == "running":
                self.driver.finish(task.task_id, succeeded=True)
                task.state = "over"
            else:
                self.driver.release(task.task_id)
                task.state = "waiting"
            task.session = None
        self.model.sessions.remove(session)

    # -- Tasks

    @rule(
        queue=st.sampled_from(QUEUES),
        handler=st.sampled_from(HANDLERS),
        priority=st.sampled_from(PRIORITIES),
        count=st.integers(1, 4),
    )
    def submit(self, queue: int, handler: str, priority: int, count: int) -> None:
        for _ in range(count):
            self.model.tasks.append(ModelTask(self.driver.submit(queue, handler, priority), queue, handler, priority))

    @precondition(lambda self: self.model.sessions)
    @rule(pick=PICK)
    def claim(self, pick: int) -> None:
        self.claim_into(one_of(self.model.sessions, pick))

    def claim_into(self, session: ModelSession) -> list[ModelTask]:
        limit = self.model.free(session)
        if limit < 1:
            return []
        by_id = {task.task_id: task for task in self.model.tasks}
        taken = [by_id[one] for one in self.driver.claim(session, limit, self.model.urgent_free(session))]
        self.model.check_claim(session, limit, taken, self.driver.places(), self.weights)
        self.model.claim(session, taken)
        return taken

    @precondition(lambda self: self.any_in("reserved"))
    @rule(pick=PICK)
    def start(self, pick: int) -> None:
        self.start_one(self.chosen(pick, "reserved"))

    def start_one(self, task: ModelTask) -> None:
        if task.queue in self.model.paused:
            assert self.driver.refuses_to_start(task.task_id), "a paused queue starts nothing; the task goes back"
            task.state, task.session = "waiting", None
            return
        self.driver.start(task.task_id)
        task.state = "running"
        task.starts += 1

    @precondition(lambda self: self.any_in("running"))
    @rule(pick=PICK, succeeded=st.booleans())
    def finish(self, pick: int, succeeded: bool) -> None:
        task = self.chosen(pick, "running")
        self.driver.finish(task.task_id, succeeded=succeeded or task.starts == MAX_STARTS)
        task.state = "over" if succeeded or task.starts == MAX_STARTS else "waiting"
        task.session = None

    @precondition(lambda self: self.any_in("reserved"))
    @rule(pick=PICK)
    def release(self, pick: int) -> None:
        task = self.chosen(pick, "reserved")
        self.driver.release(task.task_id)
        task.state, task.session = "waiting", None

    @precondition(lambda self: self.any_in("waiting", "reserved"))
    @rule(pick=PICK)
    def cancel(self, pick: int) -> None:
        task = self.chosen(pick, "waiting", "reserved")
        self.driver.cancel(task.task_id)
        task.state, task.session, task.delayed = "over", None, False

    # -- Giving way

    @precondition(lambda self: self.model.sessions)
    @rule(
        pick=PICK,
        usual=st.sampled_from([-9, 0, 0, 1]),
        urgent=st.lists(st.sampled_from(list(product([1, 2, 5, 9], QUEUES))), min_size=1, max_size=3),
        start_meanwhile=st.booleans(),
    )
    def be_cut_in_line(self, pick: int, usual: int, urgent: list[tuple[int, int]], start_meanwhile: bool) -> None:
        """The usual story in one step, which chance alone tells too rarely: a full session, then urgent work."""
        session = one_of(self.model.sessions, pick)
        queue, handler = min(session.queues), min(session.handlers)
        self.submit(queue, handler, usual, self.model.free(session))
        self.claim_into(session)
        for priority, where in urgent:
            self.submit(one_of(sorted(session.queues), where), handler, priority, 1)
        self.look(pick // 3, session, start_meanwhile=start_meanwhile, then_claim=True)

    @precondition(lambda self: self.model.sessions)
    @rule(pick=PICK, start_meanwhile=st.booleans(), then_claim=st.booleans())
    def give_way(self, pick: int, start_meanwhile: bool, then_claim: bool) -> None:
        self.look(pick // 3, one_of(self.model.sessions, pick), start_meanwhile=start_meanwhile, then_claim=then_claim)

    def look(self, pick: int, session: ModelSession, *, start_meanwhile: bool, then_claim: bool) -> None:
        believed = self.model.held(session, "reserved")
        if self.model.free(session) > 0 or not believed:
            return
        startable = [task for task in believed if task.queue not in self.model.paused]
        if start_meanwhile and startable:
            # The worker starts one just before the look: the node's belief is stale, the row decides.
            self.start_one(one_of(startable, pick))
        places = self.driver.places()
        expected = self.model.giving_way(session)
        urgent_free = self.model.urgent_free(session)
        gone = self.driver.give_way(session, believed, urgent_free)
        assert gone == [task.task_id for task in expected], "fewest, lowest first, among equals the newest claim"
        for task in expected:
            assert task.state == "reserved", "what has started is never touched"
            assert self.driver.refuses_to_start(task.task_id), "never both: yielded and started"
        assert self.driver.places() == places, "what yields keeps its place in line"
        self.model.give_way(expected)
        if then_claim and expected:
            seated = sorted((task.priority for task in self.claim_into(session)), reverse=True)
            replaced = sorted((task.priority for task in expected), reverse=True)
            assert len(seated) == len(replaced), "each that went made room for one"
            assert all(new - old >= MIN_DELTA for new, old in zip(seated, replaced, strict=True))

    @precondition(lambda self: any(task.delayed for task in self.model.tasks))
    @rule(pick=PICK)
    def delay_ends(self, pick: int) -> None:
        task = one_of([task for task in self.model.tasks if task.delayed], pick)
        self.driver.end_delay(task.task_id)
        task.delayed = False

    @rule(queue=st.sampled_from(QUEUES), paused=st.booleans())
    def pause_or_resume(self, queue: int, paused: bool) -> None:
        self.driver.pause(queue, paused=paused)
        self.model.paused = self.model.paused | {queue} if paused else self.model.paused - {queue}

    # -- What always holds

    @invariant()
    def the_product_agrees_and_sessions_hold_what_they_may(self) -> None:
        self.driver.assert_like(self.model.tasks)
        for session in self.model.sessions:
            assert self.model.free(session) >= 0
            most = self.model.urgent_max(session)
            assert most is None or sum(task.priority > 0 for task in self.model.held(session)) <= most
