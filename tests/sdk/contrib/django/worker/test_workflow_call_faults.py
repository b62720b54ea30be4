"""No call of a workflow is dropped or repeated in silence, for Django tasks and App tasks."""

import asyncio
import concurrent.futures
import secrets
import sys
from contextlib import suppress

import pydantic
import pytest

from orbit_sdk import App, Cancelled, Debounce, Fail, RetryPolicy, Unknown
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.worker.workflows.enqueues import Keys
from orbit_sdk.worker.workflows.steps import Steps
from tests.support.sdk.workflow_project import defined, failing_once, receipt, renamed_receipt, sent, tenant, workflow
from tests.support.sdk.workflow_project import project as project

pytestmark = pytest.mark.django_db


def cancel_tag(tag):
    task(receipt).get_backend().cancel_all(tag=tag)


# -- Waits


@pytest.mark.smoke
def test_a_finally_block_makes_its_call_after_the_wait(project):
    send = project.sender()

    def body(context):
        try:
            context.sleep("pause", 60)
            send("shipped")
        finally:
            send("closed")

    project.start(body)
    assert sent == []
    project.run()
    assert (sent, project.outcome) == (["shipped", "closed"], "SUCCEEDED")


def test_a_finally_block_cancels_only_after_the_wait(project):
    send = project.sender()

    def body(context):
        reminder = send.tomorrow("reminder")
        try:
            context.wait_for("answer")
        finally:
            reminder.cancel()

    project.start(body)
    project.run(seconds=86_400)
    assert sent == ["reminder"]


async def with_gather(waits):
    await asyncio.gather(*waits, return_exceptions=True)


async def with_wait(waits):
    await asyncio.wait([asyncio.create_task(wait) for wait in waits])


async def with_ended_tasks(waits):
    tasks = [asyncio.create_task(wait) for wait in waits]
    await asyncio.sleep(0.01)
    await with_gather(tasks)


async def through_another_branch(waits):
    branch = asyncio.create_task(with_gather(waits))
    await asyncio.sleep(0.01)
    await branch


async def with_task_group(waits):
    with suppress(BaseExceptionGroup):
        async with asyncio.TaskGroup() as group:
            for wait in waits:
                group.create_task(wait)


@pytest.mark.parametrize("join", [with_gather, with_wait, with_ended_tasks, through_another_branch, with_task_group])
@pytest.mark.parametrize("then", ["step", "call", "return"])
@pytest.mark.parametrize("project", ["Django-outbox", "App-direct"], indirect=True)
def test_nothing_is_paid_before_both_approvals(project, join, then):
    send = project.sender()

    async def body(context):
        await join([context.wait_for("first"), context.wait_for("second")])
        if then == "step":
            await context.using(once=True).step("pay", receipt, "paid")
        elif then == "call":
            await send.later("paid")

    project.start(body)
    for signal in ("first", "second"):
        assert (sent, project.outcome) == ([], "SCHEDULED")
        project.result.signal(signal)
        project.run(rounds=2)
    assert (sent, project.outcome) == ([] if then == "return" else ["paid"], "SUCCEEDED")


def test_a_step_does_not_record_a_result_that_lacks_an_approval(project):
    async def body(context):
        async def approvals():
            return str(await asyncio.gather(context.wait_for("first"), return_exceptions=True))

        await context.step("store", receipt, await context.step("approvals", approvals))

    project.start(body)
    project.result.signal("first", "yes")
    project.run()
    assert sent == ["['yes']"]


def test_nothing_is_paid_before_an_approval_in_a_thread(project):
    def body(context):
        with concurrent.futures.ThreadPoolExecutor() as pool:
            pool.submit(context.wait_for, "first")
        context.using(once=True).step("pay", receipt, "paid")

    project.start(body)
    assert sent == []
    project.result.signal("first")
    project.run()
    assert sent == ["paid"]


def test_other_branches_continue_beside_a_wait(project):
    send = project.sender()

    async def body(context):
        async def ask():
            await send.later("ask")
            await context.step("remind", receipt, "remind")

        answer = asyncio.create_task(context.wait_for("answer"))
        answer.add_done_callback(lambda _: None)
        await context.step("first", receipt, "first")
        await context.step("second", receipt, "second")
        await asyncio.gather(answer, ask())

    project.start(body)
    assert sorted(sent) == ["ask", "first", "remind", "second"]


def test_a_finally_block_does_not_take_the_place_of_a_call_after_an_unknown_step(project):
    send = project.sender()

    def pay():
        raise Unknown

    def body(context):
        try:
            context.using(once=True).step("pay", pay)
            send("shipped")
        finally:
            send("closed")

    project.start(body)
    project.orbit.reconcile_task(project.task.task_id, project.task.revision, "CONTINUE", "paid", step="pay")
    project.run()
    assert ("shipped" in sent, project.outcome) == (True, "SUCCEEDED")


# -- Changed calls


def test_a_loop_over_changing_rows_fails(project):
    send, unhandled = project.sender(), ["a", "b", "c"]

    def body(context):
        for row in list(unhandled):
            send(row)
            context.sleep(f"pause {row}", 60)

    project.start(body)
    unhandled.remove("a")
    project.run()
    assert (sent, project.outcome) == (["a"], "STEP_CHANGED")
    assert "receipt('a')" in project.task.error.message
    assert "receipt('b')" in project.task.error.message


def test_a_changed_call_fails_even_if_it_is_caught_and_a_replay_of_the_earlier_code_repeats_none(project):
    send, calls = project.sender(), ["welcome"]

    def body(context):
        try:
            for call in calls:
                send(call)
            context.sleep("pause", 60)
            send("invoice")
        except Exception:
            context.step("refund", receipt, "refund")

    project.start(body)
    calls.clear()
    project.run()
    assert (sent, project.outcome) == (["welcome"], "STEP_CHANGED")
    calls.append("welcome")
    project.orbit.replay_task("again", project.task.task_id)
    project.run()
    assert sent == ["welcome", "invoice"]


@pytest.mark.parametrize("secret", ["call", "workflow"])
def test_neither_the_error_nor_a_record_shows_sensitive_arguments(project, secret):
    send = project.sender(sensitive=secret == "call")
    body = lambda context: (send(f"token {context.attempt}"), context.sleep("pause", 60))  # noqa: E731
    project.start(body, sensitive=secret == "workflow")
    project.run()
    assert project.outcome == "STEP_CHANGED"
    assert "token" not in project.task.error.message + str(project.orbit.store.tasks[project.task.task_id].steps)


def test_a_changed_call_of_a_batch_fails_before_any_is_sent(project):
    send = project.sender()

    def body(context):
        send.task.enqueue_many([([value], {}) for value in ["a", context.attempt, "c"][: context.attempt + 1]])
        context.sleep("pause", 60)

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["a", 1], "STEP_CHANGED")


def test_a_varying_argument_in_a_branch_fails_before_the_call_is_repeated(project):
    send = project.sender()

    async def body(context):
        await asyncio.gather(send.later(context.attempt), send.later("constant"))
        await context.sleep("pause", 60)

    project.start(body)
    project.run()
    assert (sorted(sent, key=str), project.outcome) == ([1, "constant"], "STEP_CHANGED")


@pytest.mark.parametrize("project", ["App-direct"], indirect=True)
def test_a_blocking_call_with_a_varying_argument_is_not_repeated_beside_another_branch(project):
    send = project.sender()

    async def body(context):
        async def branch():
            send(context.attempt)

        await asyncio.gather(branch(), asyncio.sleep(0))
        await context.sleep("pause", 60)

    project.start(body)
    project.run()
    assert (sent, project.outcome) == ([1], "STEP_CHANGED")


def test_a_failure_that_stops_a_branch_is_not_taken_for_a_change(project):
    send = project.sender()

    async def body(context):
        async def slow():
            await asyncio.sleep(0 if context.attempt == 1 else 5)
            await context.gather([context.child(send.task, ["slow"])])

        async def quick():
            await context.gather([context.child(send.task, ["first"])])
            await context.gather([context.child(send.task, ["second"])])

        async def failing():
            await asyncio.sleep(0.02)
            if context.attempt > 1:
                raise Fail("BROKEN")

        await asyncio.gather(slow(), quick(), failing())

    project.start(body)
    assert project.outcome == "BROKEN"


def test_a_branch_whose_equal_call_another_has_repeated_goes_on(project):
    send = project.sender()

    async def body(context):
        async def first():
            if context.attempt > 1:  # The first attempt ended before this branch came so far.
                await send.later("same")

        async def second():
            await asyncio.sleep(0.05)
            await send.later("same")
            await send.later("other")

        await asyncio.gather(first(), second())
        await context.sleep("pause", 60)

    project.start(body)
    project.run()
    assert (sorted(sent), project.outcome) == (["other", "same", "same"], "SUCCEEDED")


def test_branches_that_take_turns_make_each_call_once(project):
    send = project.sender()

    async def body(context):
        turn = asyncio.Semaphore()

        async def branch(name):
            async with turn:
                if name == "slow":
                    await context.sleep("pause", 60)
                await send.later(name)

        await asyncio.gather(branch("slow"), branch("quick"), return_exceptions=True)

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["quick", "slow"], "SUCCEEDED")


def test_the_order_of_a_dictionary_and_a_renamed_task_are_no_change(project, monkeypatch):
    defined["send"] = project.sender()
    former_name = f"{receipt.__module__}.receipt"

    def body(context):
        defined["send"](dict.fromkeys("ab" if context.attempt == 1 else "ba"))
        context.sleep("pause", 60)

    project.start(body)
    project.app = App(project.app.config)
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})
    project.sender(workflow, takes_context=True, steps=True)
    defined["send"] = project.sender(renamed_receipt, aliases=[former_name])
    project.run()
    assert (len(sent), project.outcome) == (1, "SUCCEEDED")


# -- Handlers of exceptions


@pytest.mark.parametrize("in_steps", [True, False])
def test_each_failure_sends_its_alert(project, in_steps):
    send, functions = project.sender(), {name: failing_once(name) for name in "ab"}

    def body(context):
        try:
            for name, function in functions.items():
                context.step(name, function) if in_steps else function()
        except ValueError as error:
            send(str(error))
            raise

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["a", "b"], "SUCCEEDED")


def test_the_handler_of_a_recorded_exception_finds_its_call_behind_an_earlier_alert(project):
    send, first, second = project.sender(), failing_once("a"), failing_once("b")

    def body(context):
        try:
            context.step("a", first)
            context.step("b", second)
        except ValueError as error:
            send(str(error))
            if str(error) == "a":
                raise
        context.sleep("pause", 60)

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["a", "b"], "SUCCEEDED")


@pytest.mark.parametrize("in_steps", [True, False])
def test_other_arguments_for_the_same_exception_fail(project, in_steps):
    send = project.sender()

    def body(context):
        try:
            context.step("a", int, "a") if in_steps else int("a")
        except ValueError:
            send(context.attempt)
        context.sleep("pause", 60)

    project.start(body)
    project.run()
    assert (sent, project.outcome) == ([1], "STEP_CHANGED")


def test_a_fallback_that_was_enqueued_is_not_followed_by_the_step(project):
    send, charge, crash = project.sender(), failing_once(), failing_once()

    def body(context):
        try:
            context.step("card", lambda: (charge(), receipt("card")))
        except ValueError:
            send("wallet")
        crash()

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["wallet"], "SUCCEEDED")


BANK = "class Declined(Exception):\n    def __new__(cls, card):\n        return super().__new__(cls)\n"


@pytest.fixture
def bank(tmp_path, monkeypatch):
    """A module, and a function that forgets it as a new process would."""
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "lazy_bank.py").write_text(BANK)

    def forget():
        sys.modules.pop("lazy_bank").Declined.__qualname__ = "Forgotten"

    yield forget
    if hasattr(sys.modules.get("lazy_bank"), "Declined"):
        forget()
    sys.modules.pop("lazy_bank", None)


def paying_with(declined_class):
    def charge():
        raise declined_class()("visa")

    def body(context):
        try:
            context.step("card", charge)
        except declined_class():
            context.sleep("pause", 60)
            context.step("wallet", receipt, "wallet")
        except Exception:
            context.step("cancel", receipt, "canceled")

    return body


def test_a_recorded_exception_has_its_class_although_that_is_not_loaded(project, bank):
    project.start(paying_with(lambda: __import__("lazy_bank").Declined))
    bank()
    project.run()
    assert (sent, project.outcome) == (["wallet"], "SUCCEEDED")


def test_a_recorded_exception_whose_class_is_gone_fails(project, bank, tmp_path):
    project.start(paying_with(lambda: __import__("lazy_bank").Declined))
    bank()
    (tmp_path / "lazy_bank.py").write_text(BANK.replace("Declined", "Refused"))
    defined["body"] = paying_with(lambda: __import__("lazy_bank").Refused)
    project.run()
    assert (sent, project.outcome) == ([], "STEP_CHANGED")


def test_a_class_that_a_library_creates_on_first_use_is_caught_too(project):
    created, name = {}, f"Declined{secrets.token_hex()}"

    def declined_class():
        if not created:
            created["class"] = type(name, (Exception,), {})
        return created["class"]

    project.start(paying_with(declined_class))
    created.pop("class").__qualname__ = "Forgotten"
    project.run()
    assert (sent, project.outcome) == (["wallet"], "SUCCEEDED")


def test_pydantics_error_is_caught_again(project):
    def body(context):
        try:
            context.step("parse", pydantic.TypeAdapter(int).validate_python, "many")
        except pydantic.ValidationError:
            context.sleep("pause", 60)
            context.step("ask again", receipt, "asked")

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["asked"], "SUCCEEDED")


# -- Calls in a step that runs again


@pytest.mark.parametrize("unique", [True, False])
@pytest.mark.parametrize("where", ["step", "between steps"])
def test_a_reminder_that_is_canceled_and_enqueued_again_is_sent_once(project, unique, where):
    send, failures = project.sender(unique=unique), [failing_once(), failing_once()]

    def remind():
        cancel_tag("reminder")
        send.tomorrow("reminder", tags="reminder")
        for failure in failures:
            failure()

    def body(context):
        context.step("remind", remind) if where == "step" else remind()
        context.sleep("first", 60)
        context.sleep("second", 60)

    project.start(body)
    project.run()
    project.run(rounds=2, seconds=86_400)
    assert (sent, project.outcome) == (["reminder"], "SUCCEEDED")


def test_a_step_that_cancels_by_id_makes_the_call_again(project):
    send, failure, stored = project.sender(), failing_once(), []

    def remind():
        if stored:
            stored.pop().cancel()
        stored.append(send.tomorrow("reminder"))
        failure()

    project.start(lambda context: context.step("remind", remind))
    project.run()
    project.run(rounds=2, seconds=86_400)
    assert sent == ["reminder"]


def test_a_step_that_cancels_a_tag_does_not_repeat_a_call_that_has_run(project):
    send, failure = project.sender(tags="order"), failing_once()
    project.start(lambda context: context.step("charge", lambda: (cancel_tag("order"), send("charge"), failure())[2]))
    assert sent == ["charge"]
    project.run()
    assert (sent, project.outcome) == (["charge"], "SUCCEEDED")


def test_a_resumed_workflow_does_not_cancel_a_newer_reminder(project):
    send = project.sender()

    def remind(text):
        cancel_tag("reminder")
        send.tomorrow(text, tags="reminder")

    project.start(lambda context: (remind("old"), context.sleep("pause", 60))[0])
    remind("moved")
    project.run(seconds=86_400)
    assert sent == ["moved"]


@pytest.mark.parametrize("fails_again", [False, True])
def test_the_cancel_of_a_failed_attempt_does_not_stand_for_a_later_one(project, fails_again):
    send, failure = project.sender(), failing_once()

    def body(context):
        try:
            context.step("load", failure)
            send.tomorrow("reminder", tags="reminder")
            context.step("answer", int, "no" if fails_again else "1")
        finally:
            cancel_tag("reminder")
            context.step("clean up", int)

    project.start(body, retry=2)
    project.run()
    project.run(rounds=2, seconds=86_400)
    assert sent == []


@pytest.mark.parametrize("options", [{"unique": True}, {"debounce": Debounce("index", 0.1)}])
def test_a_step_that_runs_again_refreshes_the_index_again(project, options):
    send, failure = project.sender(**options), failing_once()
    retry = RetryPolicy.safe(initial_backoff_ms=60_000)
    project.start(lambda context: context.step("save", lambda: (send("index"), failure())[1]), retry=retry)
    project.run(rounds=1, seconds=0.2)
    assert sent == ["index"]
    project.run()
    assert sent == ["index", "index"]


def test_a_step_that_runs_again_skips_no_tenant(project):
    send, failure, due = project.sender(), failing_once(), ["north", "south"]

    def bill():
        while due:
            with tenant.set(due.pop()):
                send("bill")
            failure()

    project.start(lambda context: context.step("bill", bill))
    project.run()
    assert sent == ["bill", "bill"]


def test_a_step_repeats_no_call_whose_key_lacks_its_tenant(project, monkeypatch):
    """Release 2.0.0 has stored such keys."""
    send, failure = project.sender(), failing_once()

    def bill():
        for name in ("north", "south"):
            with tenant.set(name):
                send("bill")
        failure()

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(Keys, "other_tenant", lambda self, call: None)
        project.start(lambda context: context.step("bill", bill))
    project.run()
    assert (sent, project.outcome) == (["bill", "bill"], "SUCCEEDED")


def test_a_step_that_the_workflow_tries_again_repeats_no_call(project):
    send, failure = project.sender(), failing_once()

    def body(context):
        for _ in range(2):
            with suppress(ValueError):
                return context.step("charge", lambda: (send("charge"), failure())[1])

    project.start(body)
    assert (sent, project.outcome) == (["charge"], "SUCCEEDED")


# -- Children


@pytest.mark.parametrize("others", [0, 1])
def test_a_child_that_is_never_gathered_fails_its_parent(project, others):
    send = project.sender()

    def body(context):
        context.child(send.task, ["forgotten"])
        context.step("load", int)
        context.sleep("pause", 60)
        context.gather([context.child(send.task, ["gathered"]) for _ in range(others)])

    project.start(body)
    project.run()
    assert project.outcome == "NOT_AWAITED"


def test_the_children_of_a_skipped_step_count_as_gathered(project):
    send = project.sender()

    def body(context):
        children = [context.child(send.task, ["child"])]
        context.step("children", context.gather, children)
        context.sleep("pause", 60)

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["child"], "SUCCEEDED")


def test_a_skipped_step_with_other_children_does_not_hide_a_forgotten_one(project):
    send = project.sender()

    def body(context):
        context.child(send.task, ["forgotten"])
        context.step("children", lambda: context.gather([context.child(send.task, ["child"])]))
        context.sleep("pause", 60)

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["child"], "NOT_AWAITED")


def test_a_step_that_forgets_its_child_fails_its_task(project):
    send = project.sender()
    project.start(lambda context: context.step("children", lambda: context.child(send.task, ["child"]).handler))
    assert project.outcome == "NOT_AWAITED"


def test_a_step_that_runs_again_has_gathered_the_children_of_its_skipped_step(project):
    send, failure = project.sender(), failing_once()

    def outer(context):
        context.step("inner", context.gather, [context.child(send.task, ["child"])])
        failure()

    project.start(lambda context: context.step("outer", outer, context))
    project.run()
    assert (sent, project.outcome) == (["child"], "SUCCEEDED")


def test_a_branch_that_outlives_a_failure_publishes_its_child_once(project):
    send, failure = project.sender(), failing_once()

    async def body(context):
        async def late():
            await context.step("slow", asyncio.sleep, 0.05)
            await context.apublish(send.task, ["child"])

        await asyncio.gather(late(), context.step("flaky", failure))
        await context.apublish(send.task, ["last"])

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["child", "last"], "SUCCEEDED")


def test_the_gather_of_a_handler_is_found_under_the_number_that_release_2_gave_it(project, monkeypatch):
    send, failure = project.sender(), failing_once()

    def body(context):
        try:
            context.step("charge", failure)
        except ValueError:
            context.gather([context.child(send.task, ["refund"])])
        context.gather([context.child(send.task, ["close"])])
        context.sleep("pause", 60)

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(Steps, "_scope_of_gather", lambda self, scope: scope)
        project.start(body)
    project.run()
    assert (sent, project.outcome) == (["refund", "close"], "SUCCEEDED")


@pytest.mark.parametrize("how", ["publish", "gather"])
def test_the_child_of_a_handler_does_not_take_the_place_of_another(project, how):
    send, failure = project.sender(), failing_once()

    def body(context):
        def submit(text):
            context.publish(send.task, [text]) if how == "publish" else context.gather(
                [context.child(send.task, [text])]
            )

        try:
            context.step("charge", failure)
            submit("receipt")
        except ValueError:
            submit("alert")
            raise

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["alert", "receipt"], "SUCCEEDED")


def test_a_canceled_parent_need_not_gather_its_children(project):
    send = project.sender()

    def body(context):
        children = [context.child(send.task, ["child"])]
        context.step("one", project.cancel)
        if not context.cancelled:
            context.gather(children)

    project.start(body)
    assert (sent, project.outcome) == ([], "SUCCEEDED")


# -- Cancels


@pytest.mark.parametrize("how", ["plain", "with a key", "many"])
def test_a_canceled_workflow_makes_no_new_call(project, how):
    send = project.sender(key=(lambda value: value) if how == "with a key" else None)

    def body(context):
        context.step("one", lambda: (project.cancel(), send("inner")) and None)
        try:
            send.task.enqueue_many([(["ship"], {})]) if how == "many" else send("ship")
        except Cancelled:
            send("refund")
            raise

    project.start(body)
    assert (sent, project.outcome) == (["inner", "refund"], "CANCELED")


def test_a_cancel_is_no_failed_payment(project):
    def body(context):
        context.step("one", project.cancel)
        try:
            context.step("card", receipt, "card")
        except Exception:
            context.step("wallet", receipt, "wallet")

    project.start(body)
    assert (sent, project.outcome) == ([], "CANCELED")


def test_a_workflow_that_is_canceled_while_it_repeats_its_calls_reaches_its_undoing(project):
    send = project.sender()

    def body(context):
        if context.attempt > 1:
            getattr(context, "_context", context)._cancel("REQUESTED")
        send("welcome")
        try:
            context.sleep("pause", 60)
            context.step("ship", receipt, "ship")
        except Cancelled:
            send("refund")
            raise

    project.start(body)
    project.run()
    assert sent == ["welcome", "refund"]
