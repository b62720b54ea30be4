"""A workflow runs from its first line in every attempt, and enqueues each task once all the same."""

import asyncio
import inspect
import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta

import pytest
from django.tasks.signals import task_started
from django.utils import timezone

from orbit_sdk import App, Config, Debounce, Fail, chain
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.testing import orbit_in_memory
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.django_db
IMMEDIATE = "django.tasks.backends.immediate.ImmediateBackend"
sent = []
defined = {}


def receipt(value):
    sent.append(value)


def workflow(context):
    return defined["body"](context)


async def async_workflow(context):
    return await defined["body"](context)


@contextmanager
def enqueuing_middleware(context):
    if context.task_result.task.func is workflow:
        defined["receipt"].enqueue("middleware")
    yield


@pytest.fixture(autouse=True)
def orbit(settings, monkeypatch):
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})
    settings.TASKS = settings_of()
    sent.clear()
    with orbit_in_memory() as orbit:
        yield orbit


@pytest.fixture(params=["outbox", "direct"])
def either_way(request, settings, orbit):
    if request.param == "direct":
        settings.TASKS = settings_of(SUBMIT_SECONDS=1)


def start(body, **options):
    defined["body"] = body
    function = async_workflow if inspect.iscoroutinefunction(body) else workflow
    return task(function, takes_context=True, **{"steps": True, **options}).enqueue()


def run(orbit, *handlers):
    for _ in range(6):
        orbit.run_pending(*handlers)
        orbit.advance(100)


def sleep_three_times(context):
    for number in range(3):
        context.sleep(f"pause {number}", 60)


@pytest.mark.smoke
@pytest.mark.parametrize("sensitive", [False, True])
def test_a_repeat_returns_the_first_result_whatever_its_options(orbit, either_way, sensitive):
    send, ids = task(receipt, sensitive=sensitive), set()

    def body(context):
        queue = "email" if context.attempt % 2 else "default"
        varying = send.using(queue_name=queue, run_after=timezone.now() + timedelta(seconds=1))
        ids.add(varying.enqueue("single").id)
        ids.update(result.id for result in varying.enqueue_many([([10], {})] * 2))
        sleep_three_times(context)

    start(body)
    run(orbit)

    assert (sorted(sent, key=str), len(ids)) == ([10, 10, "single"], 3)
    assert [(row.state, row.parent_task_id) for row in orbit.list_tasks()] == [("SUCCEEDED", None)] * 4


def test_each_workflow_and_each_turn_of_a_loop_makes_its_own_call(orbit):
    send = task(receipt)

    def body(context):
        for number in range(2):
            send.enqueue("reminder")
            context.sleep(f"pause {number}", 60)

    start(body)
    start(body)
    run(orbit)
    assert sent == ["reminder"] * 4


def test_keyed_calls_children_and_steps_do_not_shift_the_others(orbit):
    send = task(receipt)

    def body(context):
        if context.attempt == 1:
            send.using(key="chosen").enqueue("keyed")
            context.publish(send, ["child"])
        context.step("inner", lambda: send.enqueue("in a step").id)
        send.enqueue("plain")
        context.sleep("pause", 60)
        send.using(key="chosen").enqueue("keyed")
        send.enqueue("last")

    start(body)
    run(orbit)
    assert sorted(sent) == ["child", "in a step", "keyed", "last", "plain"]


def test_a_step_that_runs_again_enqueues_only_what_is_new(orbit):
    send = task(receipt)

    def flaky(context):
        for value in ["a", "b"] if context.attempt == 1 else ["b", "c"]:
            send.enqueue(value)
        if context.attempt == 1:
            raise ValueError

    start(lambda context: context.step("mails", flaky, context))
    run(orbit)
    assert sorted(sent) == ["a", "b", "c"]


def test_an_alert_about_a_failure_does_not_take_the_place_of_a_later_call(orbit):
    send = task(receipt)

    def body(context):
        try:
            context.step("charge", lambda: 1 / (context.attempt - 1))
        except ZeroDivisionError:
            send.enqueue("alert")
            raise
        send.enqueue("receipt")

    start(body)
    run(orbit)
    assert sent == ["alert", "receipt"]


def test_a_notice_of_a_cancel_does_not_take_the_place_of_the_call_of_a_replay(orbit):
    send = task(receipt)

    def body(context):
        if not sent:
            context._context._cancel("REQUESTED")
        send.enqueue("canceled" if context.cancelled else "shipped")
        raise Fail("STOPPED", "after the call")

    start(body)
    run(orbit)
    orbit.replay_task("again", next(orbit.list_tasks(handler=f"{__name__}.workflow")).task_id)
    run(orbit)
    assert sent == ["canceled", "shipped"]


def test_a_retry_repeats_no_call_and_starting_over_does(orbit, either_way):
    send = task(receipt)

    def body(context):
        send.enqueue("receipt")
        raise Fail("BROKEN", "after the call")

    start(body)
    run(orbit)
    task_id, counts = next(orbit.list_tasks(handler=f"{__name__}.workflow")).task_id, []
    for keeps_steps in (True, True, False, True):
        task_id = orbit.replay_task(secrets.token_hex(), task_id, steps=keeps_steps).task_id
        run(orbit)
        counts.append(len(sent))
    assert counts == [1, 1, 2, 2]


def test_a_call_stays_single_after_its_outbox_entry_was_pruned(orbit):
    send = task(receipt)

    def body(context):
        send.enqueue(1)
        context.sleep("pause", 60)

    start(body)
    orbit.run_pending()
    OutboxEntry.objects.all().delete()
    run(orbit)
    assert sent == [1]
    assert [entry.state for entry in OutboxEntry.objects.all()] == ["SENT"]


@pytest.mark.parametrize("options", [{"unique": True}, {"debounce": Debounce("index", 5)}])
def test_a_merged_call_is_not_made_again_after_its_task_has_run(orbit, options):
    send = task(receipt, **options)
    start(lambda context: (send.enqueue("index"), sleep_three_times(context)) and None)
    run(orbit)
    assert sent == ["index"]


def test_a_task_without_steps_and_middleware_enqueue_in_every_attempt(orbit, settings):
    settings.TASKS = settings_of(MIDDLEWARE=[enqueuing_middleware])
    defined["receipt"] = send = task(receipt)

    def body(context):
        send.enqueue("plain")
        raise ValueError

    start(body, steps=False, retry=2)
    run(orbit)
    assert sorted(sent) == ["middleware"] * 2 + ["plain"] * 2


def test_middleware_and_receivers_are_no_part_of_the_workflow(orbit, settings):
    settings.TASKS = settings_of(MIDDLEWARE=[enqueuing_middleware])
    defined["receipt"] = send = task(receipt)

    def started(task_result, **kwargs):
        if task_result.task.func is workflow:
            send.enqueue("receiver")

    task_started.connect(started)
    try:
        start(lambda context: (send.enqueue("own"), context.sleep("pause", 60)) and None)
        run(orbit)
    finally:
        task_started.disconnect(started)
    assert sorted(sent) == ["middleware", "middleware", "own", "receiver", "receiver"]


def test_timing_does_not_decide_which_call_of_a_branch_is_which(orbit):
    send, ids = task(receipt), set()

    async def body(context):
        async def branch(name, turns):
            for _ in range(turns):
                await asyncio.sleep(0)
            ids.add((name, (await send.aenqueue(name)).id))

        await send.aenqueue("own")
        await asyncio.gather(branch("a", 2 - context.attempt), branch("b", context.attempt - 1))
        await context.sleep("pause", 60)

    start(body)
    run(orbit)
    assert (sorted(sent), len(ids)) == (["a", "b", "own"], 2)


def test_calls_from_a_thread_pool_belong_to_their_step(orbit, settings):
    settings.TASKS = settings_of(SUBMIT_SECONDS=1)
    send = task(receipt)

    def send_all(values):
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(send.enqueue, values))

    def body(context):
        send_all("xy")
        for month in range(2):
            context.step(f"mails {month}", send_all, "a")
            context.sleep(f"pause {month}", 60)

    start(body)
    run(orbit)
    assert sorted(sent) == ["a", "a", "x", "y"]


def test_the_immediate_backend_runs_each_call_once(settings):
    settings.TASKS = settings_of(IMMEDIATE)
    send, ids = task(receipt), set()

    def body(context):
        ids.add(send.enqueue("receipt").id)
        sleep_three_times(context)

    assert start(body).status == "SUCCESSFUL"
    assert (sent, len(ids)) == (["receipt"], 1)


@pytest.mark.parametrize("outbox", [True, False])
@pytest.mark.parametrize("is_async", [True, False])
def test_an_app_workflow_makes_each_call_once(orbit, outbox, is_async):
    app, ids = App(Config(outbox=outbox)), set()
    send = app.task(name="receipt")(receipt)

    def blocking(ctx):
        ids.add(send.apply_async([1], delay=ctx.attempt).id)
        send.enqueue_many([([10], {})])
        chain(send.si(100)).apply_async()
        sleep_three_times(ctx)

    async def awaiting(ctx):
        ids.add((await send.adelay(1)).id)
        await send.aenqueue_many([([10], {}), ([100], {})])
        await ctx.sleep("pause", 60)

    app.task(name="workflow", steps=True)(awaiting if is_async else blocking).delay()
    orbit.advance(0)
    run(orbit, app)
    assert (sorted(sent), len(ids)) == ([1, 10, 100], 1)
    assert {row.state for row in orbit.list_tasks()} == {"SUCCEEDED"}
