"""A cancel interrupts what an async task awaits, unless that could lose or repeat work."""

import asyncio
import time

import pytest
from asgiref.sync import sync_to_async

from orbit_sdk import Cancelled, RetryPolicy
from tests.support.sdk.workflow_project import async_workflow, defined, receipt, sent
from tests.support.sdk.workflow_project import project as project

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.parametrize("project", ["Django-outbox", "App-direct"], indirect=True),
]
LONG_SECONDS = 5


def cancel(context):
    """Deliver a cancel, as a worker does when its message arrives."""
    getattr(context, "_context", context)._cancel("REQUESTED")


async def model_call(context, seconds=LONG_SECONDS):
    cancel(context)
    try:
        await asyncio.sleep(seconds)
    except asyncio.CancelledError:
        sent.append("interrupted")
        raise
    sent.append("answered")


def start_plain_task(project, body, **options):
    defined["body"] = body
    declared = project.sender(async_workflow, takes_context=True, **options).task
    declared.enqueue() if project.kind == "Django" else declared.delay()
    project.run(rounds=1)


@pytest.mark.smoke
def test_a_task_that_is_safe_to_repeat_is_interrupted(project):
    start_plain_task(project, model_call, retry=3)
    assert (sent, project.outcome) == (["interrupted"], "CANCELED")


def test_another_task_finishes(project):
    start_plain_task(project, lambda context: model_call(context, 0.1))
    assert (sent, project.outcome) == (["answered"], "SUCCEEDED")


AWAITS = {
    "plain": model_call,
    "step": lambda context: context.step("model", model_call, context),
    "lambda": lambda context: context.step("model", lambda: model_call(context)),
    "branch": lambda context: asyncio.gather(context.step("model", model_call, context)),
}


@pytest.mark.parametrize("how", AWAITS)
def test_a_workflow_gets_cancelled_and_undoes_its_work_without_interruption(project, how):
    async def refund():
        async with asyncio.timeout(LONG_SECONDS):
            await asyncio.sleep(0.1)
        sent.append("refund")

    async def body(context):
        try:
            await AWAITS[how](context)
        except Cancelled:
            await asyncio.sleep(0.05)
            await context.step("refund", refund)
            raise

    project.start(body)
    assert (sent, project.outcome) == (["interrupted", "refund"], "CANCELED")


def test_a_once_step_finishes_before_the_call_beside_it_is_interrupted(project):
    async def body(context):
        async def pay():
            await asyncio.sleep(0.1)
            sent.append("paid")

        async def order():
            await context.using(once=True).step("pay", pay)
            await context.step("ship", receipt, "shipped")

        await asyncio.gather(order(), context.step("model", model_call, context))

    project.start(body)
    assert (sent, project.outcome) == (["paid", "interrupted"], "CANCELED")


@pytest.mark.parametrize("wrap", [lambda function: function, sync_to_async])
def test_a_synchronous_step_is_recorded(project, wrap):
    if project.kind == "App" and wrap is sync_to_async:
        wrap = lambda function: function  # noqa: E731 (Only Django tasks have a thread for such functions.)

    async def body(context):
        def save():
            cancel(context)
            time.sleep(0.1)

        await context.step("save", wrap(save))
        sent.append("saved")
        await context.step("next", receipt, "next")

    project.start(body)
    assert (sent, project.outcome) == (["saved"], "CANCELED")


def test_code_that_has_noticed_the_cancel_stops_by_itself(project):
    async def body(context):
        cancel(context)
        if context.cancelled:
            await asyncio.sleep(0.1)
            sent.append("cleaned up")

    project.start(body)
    assert sent == ["cleaned up"]


def test_a_workflow_that_is_not_safe_to_repeat_finishes_its_step(project):
    async def body(context):
        await context.step("model", model_call, context, 0.1)

    project.start(body, retry=RetryPolicy.never())
    assert (sent, project.outcome) == (["answered"], "SUCCEEDED")
