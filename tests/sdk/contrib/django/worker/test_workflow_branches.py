"""A branch's wait neither cuts other work short nor is lost, and a thread's children belong to its step."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from orbit_sdk.worker.workflows.place import Place
from tests.support.sdk.workflow_project import project as project
from tests.support.sdk.workflow_project import receipt, sent

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.parametrize("project", ["Django-outbox", "App-direct"], indirect=True),
]


def in_threads(*functions):
    with ThreadPoolExecutor() as pool:
        futures = [pool.submit(function) for function in functions]
    return [future.result() for future in futures]


def fail():
    raise ValueError("down")


def approve(project, signal="approval"):
    assert project.outcome == "SCHEDULED"
    project.result.signal(signal, {"by": "Ann"})
    project.run(rounds=2)


# -- Errors after a wait


@pytest.mark.parametrize("in_step", [False, True])
def test_code_that_reads_an_outstanding_answer_waits_for_it(project, in_step):
    async def body(context):
        async def approver():
            (answer,) = await asyncio.gather(context.wait_for("approval"), return_exceptions=True)
            return answer["by"]

        try:
            name = await (context.step("approver", approver) if in_step else approver())
        except TypeError:
            if not in_step:
                raise
            name = "nobody"
        await context.step("store", receipt, name)

    project.start(body, retry=1)
    approve(project)
    assert (sent, project.outcome) == (["Ann"], "SUCCEEDED")


def test_a_cleanup_that_waits_in_a_branch_finishes_before_the_failure(project):
    async def body(context):
        async def clean_up():
            await context.wait_for("approval")
            await context.step("refund", receipt, "refund")

        try:
            await context.step("charge", fail)
        finally:
            await asyncio.gather(clean_up(), return_exceptions=True)

    project.start(body, retry=1)
    approve(project)
    assert (sent, project.outcome) == (["refund"], "ValueError")


@pytest.mark.parametrize("in_step", [False, True])
def test_a_pool_waits_for_every_thread_although_one_has_failed(project, in_step):
    def body(context):
        def ship():
            context.wait_for("approval")
            context.step("ship", receipt, "shipped")

        return context.step("both", in_threads, fail, ship) if in_step else in_threads(fail, ship)

    project.start(body, retry=1)
    approve(project)
    assert (sent, project.outcome) == (["shipped"], "ValueError")


def test_nothing_is_paid_before_an_approval_in_the_thread_of_a_thread(project):
    def body(context):
        def order():
            with ThreadPoolExecutor() as pool:
                pool.submit(context.wait_for, "approval")
            context.using(once=True).step("pay", receipt, "paid")

        def other_order():
            time.sleep(0.05)
            context.step("other", receipt, "other")

        in_threads(order, other_order)

    project.start(body)
    assert sent == ["other"]
    approve(project)
    assert (sent, project.outcome) == (["other", "paid"], "SUCCEEDED")


def test_a_finally_block_that_reads_an_outstanding_answer_waits_for_it(project):
    def body(context):
        try:
            answer = context.wait_for("approval")
        finally:
            context.step("store", receipt, answer["by"])

    project.start(body, retry=1)
    approve(project)
    assert (sent, project.outcome) == (["Ann"], "SUCCEEDED")


def test_an_error_that_follows_a_wait_fails_the_task_after_it(project):
    def body(context):
        try:
            context.wait_for("approval")
        finally:
            fail()

    project.start(body, retry=1)
    approve(project)
    assert project.outcome == "ValueError"


# -- TaskGroup


async def slow_receipt(text):
    receipt(f"{text} begins")
    await asyncio.sleep(0.03)
    receipt(f"{text} ends")


async def in_two_branches(work, wait):
    async with asyncio.TaskGroup() as group:
        group.create_task(wait())
        group.create_task(work())


async def with_the_wait_in_the_body(work, wait):
    async with asyncio.TaskGroup() as group:
        group.create_task(work())
        await wait()


async def with_the_work_in_the_body(work, wait):
    async with asyncio.TaskGroup() as group:
        group.create_task(wait())
        await work()


async def in_nested_groups(work, wait):
    async def alone(branch):
        async with asyncio.TaskGroup() as group:
            group.create_task(branch())

    await in_two_branches(lambda: alone(work), lambda: alone(wait))


async def with_a_gather_in_a_branch(work, wait):
    async def gathered():
        await asyncio.gather(wait())

    await in_two_branches(work, gathered)


GROUPS = [
    in_two_branches,
    with_the_wait_in_the_body,
    with_the_work_in_the_body,
    in_nested_groups,
    with_a_gather_in_a_branch,
]


@pytest.mark.parametrize("group", GROUPS)
@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize("in_step", [False, True])
def test_a_wait_in_a_task_group_lets_the_other_steps_finish(project, group, once, in_step):
    async def body(context):
        async def work():
            await context.using(once=once).step("book", slow_receipt, "book")
            await context.using(once=once).step("pay", slow_receipt, "pay")

        async def wait():
            await context.wait_for("approval")
            await context.step("ship", receipt, "shipped")

        await (context.step("all", group, work, wait) if in_step else group(work, wait))

    project.start(body)
    before_approval = ["book begins", "book ends", "pay begins", "pay ends"]
    assert sent == before_approval
    approve(project)
    assert (sent, project.outcome) == ([*before_approval, "shipped"], "SUCCEEDED")


@pytest.mark.parametrize("first", ["a", "b"])
def test_either_wait_of_a_task_group_wakes_the_task(project, first):
    async def body(context):
        async def answer(signal):
            await context.wait_for(signal)
            await context.step(f"after {signal}", receipt, signal)

        async with asyncio.TaskGroup() as group:
            for signal in "ab":
                group.create_task(context.step(f"step {signal}", answer, signal))

    project.start(body)
    approve(project, first)
    assert sent == [first]


def test_a_failure_in_a_task_group_ends_the_wait_beside_it(project):
    async def body(context):
        def fail_slowly():
            time.sleep(0.03)
            fail()

        with suppress(ValueError):
            await in_two_branches(lambda: context.step("charge", fail_slowly), lambda: context.wait_for("approval"))
        await context.step("decline", receipt, "declined")

    project.start(body)
    assert (sent, project.outcome) == (["declined"], "SUCCEEDED")


def test_a_task_group_fails_only_after_the_wait_of_a_cancelled_branchs_cleanup(project):
    async def body(context):
        async def hold():
            try:
                await asyncio.sleep(60)
            finally:
                await context.wait_for("approval")
                await context.step("release", receipt, "released")

        await in_two_branches(lambda: context.step("charge", fail), hold)

    project.start(body, retry=1)
    approve(project)
    assert (sent, project.outcome) == (["released"], "ExceptionGroup")


@pytest.mark.parametrize("how", ["call", "publish", "gather"])
@pytest.mark.parametrize("cancels", [(True, False), (False, True)])
def test_a_finally_block_has_its_effect_once_whether_or_not_its_branch_is_cancelled(project, how, cancels):
    send = project.sender()

    async def body(context):
        async def hold():
            try:
                await asyncio.sleep(0.05)
            finally:
                if how == "call":
                    await send.later("released")
                elif how == "publish":
                    await context.apublish(send.task, ["released"])
                else:
                    await context.gather([context.child(send.task, ["released"])])

        branch = asyncio.create_task(hold())
        await asyncio.sleep(0.01)
        if cancels[context.attempt > 1]:
            branch.cancel()
        await asyncio.wait([branch])
        await context.sleep("pause", 60)

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["released"], "SUCCEEDED")


@pytest.mark.parametrize("how", ["call", "publish", "gather"])
def test_the_handler_of_a_steps_timeout_in_a_branch_has_its_effect_once(project, how):
    send = project.sender()

    async def ask_model():
        async with asyncio.timeout(0.01):
            await asyncio.sleep(60)

    async def body(context):
        async def ask():
            try:
                await context.step("ask", ask_model)
            except TimeoutError:
                if how == "call":
                    await send.later("alert")
                elif how == "publish":
                    await context.apublish(send.task, ["alert"])
                else:
                    await context.gather([context.child(send.task, ["alert"])])

        await asyncio.gather(ask())
        await context.sleep("pause", 60)

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["alert"], "SUCCEEDED")


def test_a_step_can_await_a_waiting_task_of_a_group(project):
    async def body(context):
        async with asyncio.TaskGroup() as group:
            answer = group.create_task(context.wait_for("approval"))

            async def store():
                receipt((await answer)["by"])

            await context.step("store", store)

    project.start(body)
    approve(project)
    assert (sent, project.outcome) == (["Ann"], "SUCCEEDED")


# -- Children


def submit_in_thread(context, how, task, text):
    if how == "publish":
        in_threads(lambda: context.publish(task, [text]))
    else:
        in_threads(lambda: context.gather([context.child(task, [text])]))


@pytest.mark.parametrize("how", ["publish", "gather"])
@pytest.mark.parametrize("later", ["index", "other"])
def test_the_child_of_a_steps_thread_does_not_stand_for_a_later_one(project, how, later):
    send = project.sender()

    def body(context):
        context.step("first", submit_in_thread, context, how, send.task, "index")
        context.sleep("pause", 60)
        submit_in_thread(context, how, send.task, later)

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["index", later], "SUCCEEDED")


@pytest.mark.parametrize("how", ["publish", "gather"])
def test_a_child_that_release_2_submitted_in_a_steps_thread_is_not_repeated(project, how, monkeypatch):
    send = project.sender()

    def body(context):
        def submit_and_wait():
            submit_in_thread(context, how, send.task, "index")
            context.sleep("pause", 600)

        context.step("first", submit_and_wait)

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(Place, "owning_step", Place.current)
        project.start(body)
    project.run(rounds=8)
    assert (sent, project.outcome) == (["index"], "SUCCEEDED")


def test_the_child_of_a_failed_try_does_not_count_as_forgotten(project):
    send, is_first_try = project.sender(), iter([True, False])

    def body(context):
        def submit():
            if next(is_first_try):
                context.gather([context.child(send.task, ["child"]), fail()])

        with suppress(ValueError):
            context.step("submit", submit)
        context.step("submit", submit)

    project.start(body)
    assert (sent, project.outcome) == ([], "SUCCEEDED")
