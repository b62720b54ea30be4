"""The strict policy's state machine, run without a database."""

import itertools
from collections.abc import Sequence

from tasks_app.domain.core.claims import yields
from tasks_app.domain.core.claims.values import Candidate
from tests.workers_app.strict_model import MAX_YIELDS, MIN_DELTA, QUEUES, ModelSession, ModelTask, StrictMachine
from workers_app.claiming.tier_shares import Allocation, Credits


class PureDriver:
    """A namespace in memory that decides with `tier_shares` and `yields.choose`, as a node does with rows."""

    def __init__(self, weights: Sequence[int]) -> None:
        self.rows: dict[str, ModelTask] = {}
        self.arrivals: dict[str, tuple[int, str]] = {}
        self.clock = itertools.count(1)
        self.credits: Credits = {}
        self.paused: set[int] = set()
        self.weights = {f"q{queue}": weights[queue] for queue in QUEUES}

    def submit(self, queue: int, handler: str, priority: int) -> str:
        number = next(self.clock)
        task_id = f"t{number:05}"
        self.rows[task_id] = ModelTask(task_id, queue, handler, priority)
        self.arrivals[task_id] = (number, task_id)
        return task_id

    def places(self) -> dict[str, tuple[int, str]]:
        return dict(self.arrivals)

    def claim(self, session: ModelSession, limit: int, urgent_limit: int | None) -> list[str]:
        candidates = [
            Candidate(-row.priority, 0, *self.arrivals[row.task_id], f"q{row.queue}")
            for row in self._claimable(session)
        ]
        allocation = Allocation(self.credits, "n")
        picked = allocation(candidates, limit, self.weights, limit if urgent_limit is None else urgent_limit)
        allocation.keep()
        taken = [candidate.task_id for candidate in picked]
        for task_id in taken:
            self.rows[task_id].state = "reserved"
        return taken

    def _claimable(self, session: ModelSession) -> list[ModelTask]:
        return [
            row
            for row in self.rows.values()
            if row.state == "waiting"
            and not row.delayed
            and row.queue in session.queues - self.paused
            and row.handler in session.handlers
        ]

    def start(self, task_id: str) -> None:
        assert self.rows[task_id].state == "reserved"
        self.rows[task_id].state = "running"
        self.rows[task_id].starts += 1

    def refuses_to_start(self, task_id: str) -> bool:
        row = self.rows[task_id]
        if row.state == "reserved" and row.queue in self.paused:
            row.state = "waiting"
        return row.state != "reserved"

    def finish(self, task_id: str, *, succeeded: bool) -> None:
        self.rows[task_id].state = "over" if succeeded else "waiting"
        if not succeeded:
            self.arrivals[task_id] = (next(self.clock), task_id)

    def release(self, task_id: str) -> None:
        self.rows[task_id].state = "waiting"

    def cancel(self, task_id: str) -> None:
        self.rows[task_id].state, self.rows[task_id].delayed = "over", False

    def give_way(self, session: ModelSession, believed: Sequence[ModelTask], free_urgent: int | None) -> list[str]:
        present = [self.rows[task.task_id] for task in believed if self.rows[task.task_id].state == "reserved"]
        waiting = [row.priority for row in self._claimable(session)]
        gone = yields.choose(present, waiting, min_delta=MIN_DELTA, free_urgent_slots=free_urgent)
        for row in gone:
            row.state, row.delayed, row.yields = "waiting", True, row.yields + 1
            row.yieldable = row.yields < MAX_YIELDS
        return [row.task_id for row in gone]

    def end_delay(self, task_id: str) -> None:
        self.rows[task_id].delayed = False

    def pause(self, queue: int, *, paused: bool) -> None:
        self.paused = self.paused | {queue} if paused else self.paused - {queue}

    def assert_like(self, tasks: Sequence[ModelTask]) -> None:
        for task in tasks:
            row = self.rows[task.task_id]
            assert (row.state, row.yields, row.yieldable) == (task.state, task.yields, task.yieldable)


class PureMachine(StrictMachine):
    new_driver = PureDriver
