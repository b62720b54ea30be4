"""Replays of workflows whose calls have changed, and cancels halfway, with a real node and worker."""

import asyncio
import itertools
import os
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from django.test import Client

from orbit_sdk import App, Cancelled, Fail, InvalidArgument, OrbitClient
from orbit_sdk.cli.root import run
from tasks_app.models import AuditEntry, Task
from tasks_app.states import FINAL_STATES
from tests.support.server import ServerProcess
from tests.support.waiting import eventually
from tests.tasks_app.admin.world import World, address, detail, send, task, text

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def in_state(task_id: str | None, state: str) -> Task:
    assert task_id is not None
    eventually(Task.objects.filter(task_id=task_id, state__in=[state, *FINAL_STATES], attempts__gt=0).exists)
    found = task(task_id)
    assert found.state == state, found.error
    return found


def mails() -> int:
    return Task.objects.filter(handler__handler="mail").count()


@pytest.fixture
def shop(world: World) -> Iterator[SimpleNamespace]:
    with ServerProcess(os.environ["ORBIT_DATABASE_URL"]) as node, OrbitClient(node.url, world.tenant.token) as orbit:
        app, queue, tokens = App(client=orbit), world.tenant.queue_id, itertools.count()
        workflow = {"queue": queue, "steps": True, "takes_context": True}
        reopened: list[str] = []

        @app.task(name="mail", queue=queue)
        def mail(subject): ...

        @app.task(name="reopen", queue=queue)
        def reopen(how, state):
            reopened.append(state)

        def varying(context):
            mail.delay(f"token {next(tokens)}")
            context.wait_for("go")
            mail.delay("last")

        @app.task(name="approve", **workflow)
        def approve(context, order):
            payment = context.using(once=True).step("charge", lambda: "p-1" if order else 1 / 0)
            approval = context.wait_for("approved")
            mail.delay([order, payment, approval])
            if "wrong" in (order, payment, approval):
                raise Fail("WRONG", "the input is wrong")

        def close(context, how):
            def empty():
                if how != "waits":
                    orbit.cancel_task(context.task.task_id, orbit.get_task(context.task.task_id).revision)

            context.using(once=True).step("empty", empty)
            try:
                context.wait_for("go")
            except Cancelled:
                if how == "undoes":
                    context.step("refund", int)
                raise

        async def close_async(context, how):
            try:
                await context.using(once=True).step("empty", int)
                orbit.cancel_task(context.task.task_id, orbit.get_task(context.task.task_id).revision)
                await asyncio.Event().wait()
            except Cancelled, asyncio.CancelledError:
                if how == "undoes":
                    await context.step("refund", int)
                raise

        tasks = SimpleNamespace(
            orbit=orbit,
            reopened=reopened,
            approve=approve,
            varying=app.task(name="varying", **workflow)(varying),
            secret=app.task(name="secret", sensitive=True, **workflow)(varying),
            close=app.task(name="close", **workflow)(close),
            close_async=app.task(name="close_async", **workflow)(close_async),
            guarded=app.task(name="guarded", on_failure=reopen, **workflow)(close),
        )
        with app.worker(queues=[queue]):
            yield tasks


def test_each_way_to_skip_changed_calls_repeats_none(shop, world: World, operator: Client, monkeypatch, capsys):
    monkeypatch.setenv("ORBIT_URL", shop.orbit.credentials.url)
    monkeypatch.setenv("ORBIT_TOKEN", world.tenant.token)
    flag, queue = "--skip-changed-calls", world.tenant.queue_id
    ways = [
        lambda handle: handle.replay(skip_changed_calls=True),
        lambda handle: run(["task", "replay", handle.id, "--key", handle.id, flag]),
        lambda handle: run(["dlq", "replay", "--queue", queue, "--all", flag]),
        lambda handle: send(operator, "task.replay", task(handle.id), skip_changed_calls="on"),
    ]
    for way, workflow in itertools.product(ways, [shop.varying, shop.secret]):
        before, handle = mails(), workflow.delay()
        in_state(handle.id, "SCHEDULED")
        handle.signal("go")
        failed = in_state(handle.id, "FAILED")
        assert "Skip changed calls" in text(operator.get(address("task.replay", failed)))
        assert run(["task", "show", failed.pk]) == run(["task", "steps", failed.pk]) == 0
        pages = [text(operator.get(detail(failed) + query)) for query in ("", "?tab=events")]
        assert "orbit:calls" not in capsys.readouterr().out + "".join(pages)
        with pytest.raises(InvalidArgument, match="starts over"):
            handle.replay(steps=False, skip_changed_calls=True)

        way(handle)

        assert not in_state(task(failed.pk).replayed_as, "SUCCEEDED").is_corrected
        assert mails() - before == 2
        assert "changed_calls_skipped" in AuditEntry.objects.get(object_id=failed.pk, action="task.replayed").data


def test_a_replay_with_corrected_input_matches_calls_by_key(shop, operator: Client):
    def failing(order: str, approval: str) -> Task:
        handle = shop.approve.delay(order)
        if not order:
            unknown = in_state(handle.id, "UNKNOWN")
            shop.orbit.reconcile_task(
                unknown.pk, str(unknown.revision), "CONTINUE", "paid", step="charge", result="wrong"
            )
        handle.signal("approved", approval)
        return in_state(handle.id, "FAILED")

    edited, signaled, corrected = failing("wrong", "yes"), failing("A-1", "wrong"), failing("", "yes")
    assert "Skip changed calls" not in text(operator.get(address("task.replay", edited)))
    send(operator, "task.edit-and-replay", edited, payload=edited.payload.replace("wrong", "A-2"), steps="keep")
    send(operator, "task.correct-signal", signaled, payload='"yes"')
    send(operator, "task.correct", corrected, step="charge", result='"p-2"')
    send(operator, "task.replay", task(corrected.pk))

    for original in (edited, signaled, corrected):
        in_state(task(original.pk).replayed_as, "SUCCEEDED")
    assert mails() == 3


def test_a_canceled_workflow_is_listed_unless_it_undoes_or_has_on_failure(shop):
    expected = set()
    for workflow, how in [
        *itertools.product([shop.close, shop.close_async], ["stops", "undoes"]),
        (shop.close, "waits"),
        (shop.guarded, "stops"),
        (shop.guarded, "waits"),
    ]:
        handle = workflow.delay(how)
        if how == "waits":
            in_state(handle.id, "SCHEDULED")
            handle.cancel()
        in_state(handle.id, "CANCELED")
        if how != "undoes" and workflow is not shop.guarded:
            expected.add(handle.id)
    eventually(lambda: shop.reopened == ["CANCELED"] * 2)
    assert {one.task_id for one in shop.orbit.list_tasks(stopped=True)} == expected
