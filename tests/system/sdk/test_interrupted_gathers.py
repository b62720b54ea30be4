"""A replay keeps the children that a gather had submitted but not recorded, on a real node and in memory."""

import secrets
from collections.abc import Iterator
from contextlib import nullcontext

import pytest

from orbit_sdk import Fail, OrbitClient, SubmitTask, Task, Worker
from orbit_sdk.testing import InMemoryOrbit
from orbit_sdk.worker.workflows.publishing import ChildPublisher
from tests.support.waiting import eventually


class Family:
    def __init__(self, orbit: OrbitClient) -> None:
        self.orbit, self.queue = orbit, orbit.create_queue(f"sdk-{secrets.token_hex(6)}").name
        self.numbers, self.runs = [0, 1, 2], []
        self.interruptions: list[int] = []  # how many children each of the next gathers submits before it fails
        self.worker = Worker.from_credentials(orbit.credentials, queues=[self.queue])
        self.worker.handler("leaf")(lambda ctx, call: self.runs.extend(call["args"]) or call["args"][0])
        self.worker.handler("parent", steps=True)(
            lambda ctx, payload: ctx.gather([ctx.child("leaf", {"args": [number]}) for number in self.numbers])
        )

    def run(self, handler: str = "parent", payload: object = None) -> Task:
        return self._ended(self.orbit.submit_task(self.queue, SubmitTask(self.queue, handler, payload)).task_id)

    def replay(self, task: Task, **options) -> Task:
        assert task.error.code == "INTERRUPTED"
        return self._ended(self.orbit.replay_task(task.task_id, task.task_id, **options).task_id)

    def _ended(self, task_id: str) -> Task:
        if isinstance(self.orbit, InMemoryOrbit):
            self.orbit.run_pending(self.worker)
        eventually(lambda: self.orbit.get_task(task_id).ended)
        eventually(lambda: all(child.ended for child in self.orbit.list_tasks(parent_task_id=task_id)))
        return self.orbit.get_task(task_id)


@pytest.fixture
def family(either_orbit: OrbitClient, monkeypatch: pytest.MonkeyPatch) -> Iterator[Family]:
    family, publish_all = Family(either_orbit), ChildPublisher.publish_all

    def interrupted(publisher, items):
        if not family.interruptions:
            return publish_all(publisher, items)
        publish_all(publisher, items[: family.interruptions.pop(0)])
        raise Fail("INTERRUPTED", "the attempt ends before it records its children")

    monkeypatch.setattr(ChildPublisher, "publish_all", interrupted)
    with nullcontext() if isinstance(either_orbit, InMemoryOrbit) else family.worker:
        yield family


@pytest.mark.each_engine
@pytest.mark.parametrize("interruptions", [[1, 0, 1], [3]])
def test_replays_run_each_child_once(family: Family, interruptions: list[int]):
    family.interruptions += interruptions
    task = family.run()

    for _ in interruptions:
        task = family.replay(task)

    assert task.result == sorted(family.runs) == [0, 1, 2]


def test_a_replay_without_steps_starts_over(family: Family):
    family.interruptions.append(1)

    family.replay(family.run(), steps=False)

    assert sorted(family.runs) == [0, 0, 1, 2]


@pytest.mark.parametrize("numbers", [[1, 0, 2], [0]])
def test_a_replay_with_other_children_submits_none(family: Family, numbers: list[int]):
    family.interruptions.append(2)
    original = family.run()
    family.numbers = numbers

    replay = family.replay(original)

    assert (sorted(family.runs), replay.error and replay.error.code) == ([0, 1], "STEP_CHANGED")
