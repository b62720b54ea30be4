"""Canceling and replaying a flow with a client, and resuming a parent whose children have unmarked Decimals."""

from decimal import Decimal
from typing import Any

import pytest

from orbit_sdk import App, Context, Fail, RetryPolicy, SubmitTask, Worker, chain, group
from orbit_sdk.models.batches import BatchItem
from orbit_sdk.testing import InMemoryOrbit
from orbit_sdk.worker.handling.handlers import Handlers
from orbit_sdk.worker.workflows.publishing import ChildPublisher


class Project:
    """An App with one task, which logs its runs and fails for the names in `broken`."""

    def __init__(self) -> None:
        self.orbit = InMemoryOrbit(queues=["default"])
        self.app = App(client=self.orbit)
        self.runs: list[str] = []
        self.broken: set[str] = set()

        @self.app.task(name="part")
        def part(name: str) -> str:
            self.runs.append(name)
            if name in self.broken:
                raise Fail("BROKEN", name)
            return name

        self.flow_id = chain(group(part.si("a"), part.si("b")), part.si("c")).delay().task().task_id

    def run(self) -> None:
        for _ in range(4):
            self.orbit.run_pending(self.app)
            self.orbit.advance(120)

    def cancel(self) -> None:
        self.orbit.run_pending(Handlers())  # only the flows themselves
        self.orbit.cancel_task(self.flow_id, self.orbit.get_task(self.flow_id).revision)

    def fail(self) -> None:
        self.broken.add("b")
        self.run()
        self.broken.clear()

    def replay(self, task_id: str, **options: Any) -> str:
        return self.orbit.replay_task(f"replay-{task_id}", task_id, **options).task_id

    def replay_parts(self, flow_id: str) -> None:
        for part in list(self.orbit.list_tasks(parent_task_id=flow_id)):
            if part.state != "SUCCEEDED":
                self.replay_parts(part.task_id)
                self.replay(part.task_id)


def test_canceling_a_flow_without_the_children_option_cancels_its_parts() -> None:
    project = Project()
    project.cancel()
    assert [task.state for task in project.orbit.list_tasks()] == ["CANCELED"] * 4


@pytest.mark.parametrize(("end", "runs"), [(Project.fail, "abbc"), (Project.cancel, "abc")])
def test_replaying_the_parts_and_then_the_flow_repeats_no_successful_part(end: Any, runs: str) -> None:
    project = Project()
    end(project)

    project.replay_parts(project.flow_id)
    replay_id = project.replay(project.flow_id)
    project.run()

    assert (project.orbit.get_task(replay_id).result, sorted(project.runs)) == ("c", list(runs))


def test_canceling_a_replayed_flow_cancels_its_replayed_parts() -> None:
    project = Project()
    project.fail()
    project.replay_parts(project.flow_id)

    project.app.get_result(project.replay(project.flow_id)).cancel()
    project.run()

    assert sorted(project.runs) == list("ab")


def test_a_flow_replayed_before_its_parts_fails_and_can_still_be_resumed() -> None:
    project = Project()
    project.fail()
    too_early = project.replay(project.flow_id)
    project.run()
    assert (project.orbit.get_task(too_early).state, sorted(project.runs)) == ("FAILED", list("ab"))

    project.replay_parts(project.flow_id)
    replay_id = project.replay(too_early)
    project.run()

    assert (project.orbit.get_task(replay_id).result, sorted(project.runs)) == ("c", list("abbc"))


def test_replaying_a_flow_that_never_recorded_its_parts_repeats_none() -> None:
    project = Project()
    for _ in range(6):  # The chain and its group have three attempts each.
        project.orbit.die_before_report("gather 1")
    project.run()

    project.replay_parts(project.flow_id)
    replay_id = project.replay(project.flow_id)
    project.run()

    assert (project.orbit.get_task(replay_id).result, sorted(project.runs)) == ("c", ["a", "b", "c"])


def test_a_flow_replayed_without_its_steps_runs_every_part_again() -> None:
    project = Project()
    project.fail()
    replay_id = project.replay(project.flow_id, steps=False)
    project.run()
    assert (project.orbit.get_task(replay_id).result, sorted(project.runs)) == ("c", list("aabbc"))


@pytest.mark.parametrize("submit", ["publish", "gather"])
def test_a_parent_resumes_after_submitting_an_unmarked_decimal(submit: str) -> None:
    """Release 5c42f5a wrote a Decimal argument as a plain number."""
    orbit = InMemoryOrbit(queues=["default"])
    worker = Worker.from_credentials(orbit.credentials, queues=["default"])
    charge = App().task(name="charge")(lambda amount: None)
    worker.handler("charge")(lambda ctx, payload: None)
    deployed: list[tuple[Any, Any]] = [("charge", {"args": [Decimal("19.99")], "kwargs": {}})]

    @worker.handler("parent", steps=True)
    def parent(ctx: Context, payload: Any) -> None:
        if submit == "publish":
            ctx.publish(*deployed[-1], retry=charge.retry)
        else:
            ctx.gather([ctx.child(*deployed[-1], retry=charge.retry)])
        ctx.wait_for("deployed")

    task_id = orbit.submit_task("parent", SubmitTask("default", "parent", None, retry=RetryPolicy.safe())).task_id
    orbit.run_pending(worker)
    deployed.append((charge, (Decimal("19.99"),)))
    orbit.signal_task("signal", task_id, "deployed")
    orbit.advance(120)
    orbit.run_pending(worker)

    assert [task.state for task in orbit.list_tasks()] == ["SUCCEEDED"] * 2


def test_a_batch_that_was_accepted_with_an_unmarked_decimal_can_be_sent_again() -> None:
    """The attempt that submitted the children of a gather was lost before it recorded them."""
    orbit = InMemoryOrbit(queues=["default"])
    publisher = ChildPublisher(orbit.credentials, client=orbit)
    charge = App().task(name="charge")(lambda amount: None)

    worker = Worker.from_credentials(orbit.credentials, queues=["default"])
    published = []

    @worker.handler("parent")
    def parent(ctx: Context, payload: Any) -> None:
        for arguments in ({"args": [Decimal("19.99")], "kwargs": {}}, charge.payload([Decimal("19.99")], None)):
            published.append(publisher.publish_all([BatchItem("child", ctx.child("charge", arguments))]))

    orbit.submit_task("parent", SubmitTask("default", "parent", None))
    orbit.run_pending(worker)

    first, second = published
    assert first == second
