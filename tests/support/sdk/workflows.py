"""A queue and a worker for workflows, on a real node or in memory."""

import secrets
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from orbit_sdk import OrbitClient, RetryPolicy, SubmitTask, Task, TaskState, Worker
from orbit_sdk.testing import InMemoryOrbit


class Place:
    """One of the two Orbits, a queue of the test's own, and a worker of it."""

    def __init__(self, orbit: OrbitClient) -> None:
        self.orbit = orbit
        self.queue = orbit.create_queue(f"steps-{secrets.token_hex(6)}")
        self.worker = Worker.from_credentials(
            orbit.credentials, queues=[self.queue.queue_id], concurrency=4, drain_timeout=10
        )
        self.is_working = False

    def submit(self, handler: Callable[..., Any], payload: Any = None, **fields: Any) -> str:
        """Sends a task for that handler, which the worker knows from now on."""
        if self.worker.handlers.get(handler.__name__, "v1") is None:
            self.worker.handler(handler.__name__, steps=True)(handler)
        task = SubmitTask(self.queue.queue_id, handler.__name__, payload, retry=RetryPolicy.safe(), **fields)
        return self.orbit.submit_task(f"steps-{secrets.token_hex(6)}", task).task_id

    def until(self, task_id: str, state: TaskState) -> Task:
        """The task once it is in that state, and at rest: a wait begins and ends in SCHEDULED or READY."""
        if isinstance(self.orbit, InMemoryOrbit):
            self.orbit.run_pending(self.worker)
            task = self.orbit.get_task(task_id)
            assert task.state is state, (task.state, task.error)
            return task
        if not self.is_working:
            self.is_working = True
            self.worker.start()
        task = self.orbit.get_task(task_id)
        while task.state is not state:
            seen, task = task, self.orbit.get_task(task_id, wait_ms=30_000, revision=task.revision)
            assert task.revision != seen.revision, task
        return task

    def steps(self, task_id: str) -> list[tuple[str, str, Any]]:
        return [(step.name, step.state, step.result) for step in self.orbit.task_steps(task_id)]

    def replay(self, task_id: str, **fields: Any) -> str:
        return self.orbit.replay_task(f"again-{secrets.token_hex(6)}", task_id, **fields).task_id

    def signal(self, task_id: str, name: str, payload: Any = None, *, key: str = "") -> None:
        self.orbit.signal_task(key or f"signal-{secrets.token_hex(6)}", task_id, name, payload)


@pytest.fixture
def place(either_orbit: OrbitClient) -> Iterator[Place]:
    made = Place(either_orbit)
    yield made
    made.worker.close()
