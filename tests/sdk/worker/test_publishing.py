"""`ctx.publish`: a submit with the parent's id and token, under a key that a retried parent derives again."""

import json
import time
from typing import Any

import pytest

from orbit_sdk import Accepted, App, Context, Credentials, FailedPrecondition, SubmitTask, Worker
from orbit_sdk.testing import InMemoryOrbit, run_handler
from orbit_sdk.worker import runtime
from orbit_sdk.worker.workflows import publishing
from orbit_sdk.worker.workflows.publishing import ChildPublisher
from tests.sdk.fake_api import FakeApi, accepted_object, receipt_object
from tests.sdk.fake_node import FakeNode
from tests.sdk.worker.running import run

TASK = "2" * 32


def test_a_child_names_its_parent_and_inherits_queue_and_priority() -> None:
    done = run_handler(
        lambda ctx, payload: [ctx.publish("child").task_id, ctx.task.queue_id], None, task_id=TASK, attempt=7
    )

    ((key, task),) = done.published
    assert (key, task.parent_task_id, task.parent_fencing_token) == (f"child:{TASK}:1", TASK, "7")
    assert (task.queue, task.priority, task.handler_version) == (done.result[1], None, "v1")


def test_a_retried_parent_derives_the_same_keys_and_a_given_key_never_meets_a_counted_one() -> None:
    def parent(ctx: Context, payload: Any) -> None:
        ctx.publish("a", 1)
        ctx.publish("b", 2, priority=5, queue="4" * 32)
        ctx.publish("c", 3, key="1")

    first, second = ([key for key, _ in run_handler(parent, None, attempt=number).published] for number in (1, 2))

    assert first == second and len(set(first)) == 3


def test_a_child_that_cannot_be_made_takes_its_number_in_a_coroutine_too() -> None:
    """Keys must not shift for a parent that is retried by another version of the SDK."""

    async def parent(ctx: Context, payload: Any) -> None:
        with pytest.raises(TypeError):
            await ctx.apublish(App().task(name="t")(lambda: None), args=(1,))
        await ctx.apublish("child")

    assert run_handler(parent, None, task_id=TASK).published[0][0] == f"child:{TASK}:2"


def test_a_running_handler_publishes_over_http_and_repeats_what_is_unknown(
    node: FakeNode, worker: Worker, api: FakeApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The node answers the worker's WebSocket; the API is another port, as behind a balancer that splits by path.
    def publisher_of_the_api(credentials: Credentials) -> ChildPublisher:
        return ChildPublisher(Credentials(api.url, credentials.token))

    monkeypatch.setattr(runtime, "ChildPublisher", publisher_of_the_api)
    api.cut()
    api.success(accepted_object(receipt=receipt_object(deduplicated=True)), 200)
    api.failure(409, "FAILED_PRECONDITION")
    accepted: list[Accepted] = []

    def parent(ctx: Context, payload: Any) -> None:
        accepted.append(ctx.publish("child", {"n": 1}))
        with pytest.raises(FailedPrecondition):
            ctx.publish("child", {"n": 2})

    report = run(node, worker, parent)

    assert report.outcome == "SUCCEEDED"
    assert accepted[0].deduplicated
    task_id = node.all[report.attempt_id].task_id
    keys = [seen.headers["idempotency-key"] for seen in api.seen]
    assert keys == [f"child:{task_id}:1", f"child:{task_id}:1", f"child:{task_id}:2"]
    assert api.seen[0].body == api.seen[1].body
    body = json.loads(api.seen[0].body)
    assert (body["parent_task_id"], body["parent_fencing_token"]) == (task_id, "1")
    assert "priority" not in body


@pytest.mark.parametrize("verb", ["gather", "publish"])
@pytest.mark.parametrize(("canceled", "outcome"), [(True, "CANCELED"), (False, "FAILED")])
def test_a_canceled_parent_that_cannot_reach_the_api_has_not_failed(
    node: FakeNode, worker: Worker, monkeypatch: pytest.MonkeyPatch, verb: str, canceled: bool, outcome: str
) -> None:
    """Like a node that drains, this one keeps its workers and serves no request. After a cancel, FAILED is final."""
    monkeypatch.setattr(publishing, "RETRY_SECONDS", 0.05)

    @worker.handler("order", steps=True)
    def order(ctx: Context, payload: Any) -> Any:
        if canceled:
            node.cancel(ctx.attempt_id)
            ctx.wait_cancelled(60)
        return ctx.gather([ctx.child("photo")]) if verb == "gather" else ctx.publish("photo")

    attempt = node.submit("order")
    with worker:
        report = node.report_of(attempt)

    assert (report.outcome, report.error and report.error.code) == (outcome, None if canceled else "ConnectionLost")


def test_a_request_that_timed_out_is_repeated_however_long_that_took(monkeypatch: pytest.MonkeyPatch) -> None:
    class Slow(InMemoryOrbit):
        def call(self, call: Any) -> Any:
            time.sleep(0.1 if self.faults.lost_answers else 0)
            return super().call(call)

    monkeypatch.setattr(publishing, "RETRY_SECONDS", 0.1)
    orbit = Slow(queues=["work"])
    orbit.lose_next_answer()

    assert ChildPublisher(orbit.credentials, client=orbit).publish("k", SubmitTask("work", "photo", 1)).deduplicated
