"""The context of a Django task, on the in-memory Orbit and under Django's ImmediateBackend."""

import asyncio
import logging
from contextlib import contextmanager
from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.contrib.auth.models import Group
from django.db import transaction
from django.tasks.signals import task_finished
from django.test import override_settings

from orbit_sdk import App, Config, ConfigError, Fail, FailedPrecondition, Retry, RetryPolicy, SubmitTask, Unknown
from orbit_sdk.contrib.django import compat, task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.checks.project import check_tasks
from orbit_sdk.contrib.django.worker.other_backends import patch_test_backends
from orbit_sdk.testing import orbit_in_memory

pytestmark = pytest.mark.django_db
ORBIT = "orbit_sdk.contrib.django.OrbitBackend"
IMMEDIATE = "django.tasks.backends.immediate.ImmediateBackend"
app = App(Config(default_queue="plain"))
defined = {}
seen = []


@contextmanager
def record(context):
    try:
        yield
    except BaseException as error:
        seen.append(type(error))
        raise
    seen.append("left")


@contextmanager
def swallow():
    try:
        yield
    except BaseException:
        seen.append("swallowed")


@contextmanager
def break_on_exit():
    try:
        yield
    finally:
        raise RuntimeError("broken middleware")


def undecorated(context):
    yield


@contextmanager
def project(backend=ORBIT, middleware=("record",)):
    options = {"MIDDLEWARE": [f"{__name__}.{name}" for name in middleware]}
    tasks = {"default": {"BACKEND": backend, "QUEUES": [], "OPTIONS": options}}
    patch_test_backends()
    seen.clear()
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    finished = []

    def receive(task_result, **kwargs):
        finished.append((task_result.task.name, task_result.status, task_result.metadata.get("will_retry")))

    def run(result):
        if backend == ORBIT:
            orbit.run_pending()
        result.refresh()
        return result

    task_finished.connect(receive)
    try:
        with orbit_in_memory() as orbit, override_settings(TASKS=tasks):
            yield SimpleNamespace(orbit=orbit, run=run, finished=finished)
    finally:
        task_finished.disconnect(receive)
        OrbitBackend.known_tasks.clear()
        OrbitBackend.known_tasks.update(known)


@pytest.fixture
def memory():
    with project() as running:
        yield running


@pytest.fixture(params=[ORBIT, IMMEDIATE], ids=["memory", "immediate"])
def either(request):
    with project(request.param) as running:
        yield running


def charge(order):
    return Group.objects.create(name=f"charge of order {order}").name


def print_label(item):
    return f"label {item}"


@app.task(takes_context=True)
def pack(context, item):
    return f"box {item} of attempt {context.attempt}"


def fulfil(context, order):
    assert isinstance(context, compat.TaskContext)
    payment = context.using(once=True).step("charge", charge, order)
    labels = context.gather([context.child(defined["label"], args=(1,)), context.child(pack, args=(2,))])
    context.progress(50, "packed")
    return [payment, labels, context.wait_for("approved", timeout=timedelta(days=2))]


async def afulfil(context, order):
    payment = await context.using(once=True).step("charge", charge, order)
    labels = await context.gather([context.child(defined["label"], args=(1,)), context.child(pack, args=(2,))])
    await context.sleep("short", 0)
    return [payment, labels, await context.wait_for("approved", timeout=timedelta(days=2))]


@pytest.mark.parametrize("function", [fulfil, afulfil])
def test_a_task_charges_once_runs_children_and_waits_for_a_signal(either, function):
    defined["label"] = task(print_label, queue_name="labels")
    result = either.run(task(function, takes_context=True, steps=True).enqueue(7))
    assert (result.status, result.errors) == ("READY", [])

    result.signal("approved", "ada")
    either.run(result)

    assert result.return_value == ["charge of order 7", ["label 1", "box 2 of attempt 1"], "ada"]
    assert result.errors == []  # A second charge would violate the unique name.
    assert either.finished == [("print_label", "SUCCESSFUL", None), (function.__name__, "SUCCESSFUL", None)]
    assert seen == ["left"] * 4


async def charge_in_a_task_group(context, order):
    async def branch():
        await context.using(once=True).step("charge", charge, order)

    async with asyncio.TaskGroup() as group:
        group.create_task(branch())


@pytest.mark.parametrize("function", [fulfil, afulfil, charge_in_a_task_group])
def test_a_simulated_crash_sends_no_signal_and_logs_no_failure(memory, function, caplog):
    memory.orbit.die_before_report("charge")

    result = memory.run(task(function, takes_context=True, steps=True).enqueue(7))

    assert (result.metadata["orbit_state"], memory.finished) == ("UNKNOWN", [])
    (logged,) = [record.message for record in caplog.records if record.levelno >= logging.WARNING]
    assert logged.endswith("is UNKNOWN: check whether it took effect, then reconcile it with reconcile_task()")


def test_a_waiting_task_shows_its_progress_and_can_be_cancelled(either):
    defined["label"] = task(print_label)
    result = either.run(task(fulfil, takes_context=True, steps=True).enqueue(7))
    assert result.progress == (50, "packed")

    result.cancel()

    assert (either.run(result).status, result.metadata["orbit_state"]) == ("FAILED", "CANCELED")


def test_the_immediate_backend_runs_a_plain_task_as_django_does():
    with project(IMMEDIATE, middleware=()):
        result = task(print_label).enqueue(1)

    assert (result.return_value, result.progress, result.attempts) == ("label 1", None, 1)
    with pytest.raises(FailedPrecondition):
        result.cancel()


def publish_label(context):
    return context.publish(defined["label"], kwargs={"item": (1, 2)}).task_id


def test_a_child_has_its_own_queue_options_and_result(memory):
    label = defined["label"] = task(print_label, queue_name="labels", retry=4, timeout=5, resource_key="printer")

    child = label.get_result(memory.run(task(publish_label, takes_context=True).enqueue()).return_value)

    row = memory.orbit.get_task(child.id)
    assert (child.return_value, child.task.queue_name) == ("label [1, 2]", "labels")
    assert (row.max_attempts, row.attempt_timeout_ms, row.resource_key) == (4, 5000, "printer")


def sleep_and_fail(context):
    context.sleep("first", timedelta(days=1))
    context.sleep("second", timedelta(days=1))
    raise ConnectionError


def test_waits_do_not_use_up_the_retries(memory):
    result = task(sleep_and_fail, takes_context=True, steps=True, retry=2).enqueue()
    for _ in range(4):
        memory.run(result)
        memory.orbit.advance(86_400)

    assert [will_retry for _, _, will_retry in memory.finished] == [True, False]
    assert [error.exception_class for error in result.errors] == [ConnectionError] * 2


ON_REQUEST = RetryPolicy.on_request(2, initial_backoff_ms=0)


def throw():
    raise defined["error"]


@pytest.mark.parametrize(
    ("error", "retry_on", "attempts"),
    [
        (Retry(), None, 2),
        (OSError(), None, 1),
        (ConnectionError(), OSError, 2),
        (ValueError(), OSError, 1),
        (Fail("BUSY", retryable=True), Exception, 1),
        (ExceptionGroup("", [Retry(), OSError()]), OSError, 2),
        (ExceptionGroup("", [Retry(), ValueError()]), OSError, 1),
    ],
)
def test_on_request_retries_only_what_the_task_asks_for(memory, error, retry_on, attempts):
    defined["error"] = error
    options = {"retry": ON_REQUEST, "retry_on": retry_on, "reconcile": lambda: None}
    plain = App(Config(default_queue="plain"))

    result = memory.run(task(throw, **options).enqueue())
    plain.task(name="throw", **options)(throw).delay()

    assert (result.status, result.attempts, memory.orbit.run_pending(plain)) == ("FAILED", attempts, attempts)
    assert [will_retry for _, _, will_retry in memory.finished] == [True, False][-attempts:]
    assert result.task.get_result(result.id).task.retry.mode == "ON_REQUEST"


def send_mail():
    return "sent"


def test_on_request_does_not_repeat_finished_work_for_a_broken_middleware():
    with project(middleware=["break_on_exit"]) as memory:
        result = memory.run(task(send_mail, retry=ON_REQUEST, retry_on=RuntimeError).enqueue())

        assert (result.status, result.attempts) == ("FAILED", 1)


@pytest.mark.parametrize(("default", "own", "attempts"), [(3, ON_REQUEST, 1), (ON_REQUEST, None, 2)])
def test_a_default_retry_on_needs_on_request_as_the_default(memory, default, own, attempts):
    defined["error"] = OSError()
    options = {"DEFAULTS": {"retry": default, "retry_on": OSError}}

    with override_settings(TASKS={"default": {"BACKEND": ORBIT, "QUEUES": [], "OPTIONS": options}}):
        assert memory.run(task(throw, retry=own, reconcile=lambda: None).enqueue()).attempts == attempts


@pytest.mark.parametrize(
    ("retry", "retry_on", "error", "attempts"),
    [
        (ON_REQUEST, None, OSError, 1),
        (ON_REQUEST, None, Retry, 2),
        (ON_REQUEST, OSError, OSError, 2),
        (None, None, OSError, 3),
    ],
)
def test_on_request_for_one_call_ignores_an_ordinary_default_retry_on(memory, retry, retry_on, error, attempts):
    defined["error"] = error()
    options = {"DEFAULTS": {"retry": RetryPolicy.safe(3, initial_backoff_ms=0), "retry_on": OSError}}

    with override_settings(TASKS={"default": {"BACKEND": ORBIT, "QUEUES": [], "OPTIONS": options}}):
        assert memory.run(task(throw, retry_on=retry_on).using(retry=retry).enqueue()).attempts == attempts


def test_the_immediate_backend_skips_sleeps_and_does_not_retry():
    with project(IMMEDIATE):
        result = task(sleep_and_fail, takes_context=True, steps=True, retry=2).enqueue()

    assert (result.status, [error.exception_class for error in result.errors]) == ("FAILED", [ConnectionError])


def poll_forever(context):
    for number in range(10_000):
        context.sleep(str(number), 60)


def test_the_immediate_backend_ends_a_loop_of_sleeps(monkeypatch):
    monkeypatch.setattr("orbit_sdk.contrib.django.worker.immediate.RESUMES_MAX", 5)
    with project(IMMEDIATE):
        result = task(poll_forever, takes_context=True, steps=True).enqueue()

    assert "STEP_LIMIT" in result.errors[0].traceback


def test_steps_need_the_option_in_tests_too(either):
    result = either.run(task(fulfil, takes_context=True).enqueue(7))

    assert "steps=True" in result.errors[0].traceback


async def forget_await(context):
    context.step("charge", charge, 1)


def test_a_step_that_is_not_awaited_fails_the_task(either):
    result = either.run(task(forget_await, takes_context=True, steps=True).enqueue())

    assert (result.status, "NOT_AWAITED" in result.errors[0].traceback) == ("FAILED", True)


def fail_with(name):
    raise {"reset": ConnectionResetError(), "value": ValueError(), "retry": Retry(), "unknown": Unknown()}[name]


async def afail_with(name):
    fail_with(name)


@pytest.mark.parametrize("function", [fail_with, afail_with])
@pytest.mark.parametrize(("name", "state"), [("reset", "SCHEDULED"), ("retry", "SCHEDULED"), ("value", "FAILED")])
def test_only_the_listed_exceptions_are_retried(memory, function, name, state):
    options = {"retry": 3, "retry_on": (ConnectionError,)}
    other = App(Config(middleware=[record]))
    handle = other.task(name="other", **options)(function).delay(name)
    memory.orbit.run_pending(other)

    result = memory.run(task(function, **options).enqueue(name))

    assert (handle.state, result.metadata["orbit_state"]) == (state, state)
    assert memory.finished[0][2] is (state == "SCHEDULED")
    assert seen == [{"reset": ConnectionResetError, "retry": Retry, "value": ValueError}[name]] * 2


def test_middleware_cannot_suppress_an_exception():
    with project(middleware=["record", "swallow"]) as running:
        result = running.run(task(fail_with).enqueue("value"))

    assert (result.errors[0].exception_class, seen) == (ValueError, ["swallowed", ValueError])


@pytest.mark.parametrize(("name", "state"), [("unknown", "UNKNOWN"), ("value", "SCHEDULED")])
def test_a_failing_middleware_does_not_hide_an_unknown_outcome(name, state):
    with project(middleware=["break_on_exit"]) as running:
        assert running.run(task(fail_with, retry=2).enqueue(name)).metadata["orbit_state"] == state


@pytest.mark.parametrize(
    ("name", "fault"), [("missing", "cannot be imported"), ("undecorated", "@contextmanager"), ("ORBIT", "a function")]
)
def test_check_reports_wrong_middleware(name, fault):
    with project(middleware=["record", name]):
        messages = list(check_tasks(None))

    (error,) = [message.msg for message in messages if message.is_serious()]
    assert all("MIDDLEWARE[1]" in message.msg for message in messages if fault in message.msg)
    assert "MIDDLEWARE[1]" in error
    assert fault in error


def test_a_task_that_was_queued_under_a_former_name_runs_and_has_a_result(memory):
    label = task(print_label, aliases=["old.tasks.label"])
    queued = SubmitTask("default", "old.tasks.label", {"args": [1], "kwargs": {}, "priority": 0})
    task_id = memory.orbit.submit_task("old", queued).task_id

    assert memory.run(label.get_result(task_id)).return_value == "label 1"


def test_check_reports_an_alias_that_names_another_task(memory):
    task(charge)
    task(print_label, aliases=[f"{__name__}.charge"])

    (error,) = [message.msg for message in check_tasks(None) if message.is_serious()]

    assert "print_label: aliases contains" in error


def test_an_app_task_runs_under_its_aliases_and_refuses_a_clash(memory):
    renamed = App()
    renamed.task(aliases=["old"])(print_label)
    task_id = memory.orbit.submit_task("k", SubmitTask("default", "old", {"args": [1], "kwargs": {}})).task_id
    memory.orbit.run_pending(renamed)

    assert memory.orbit.get_task(task_id).result == "label 1"
    with pytest.raises(ConfigError, match="aliases"):
        renamed.task(aliases=["old"])(charge)


def test_an_app_task_is_followed_by_its_on_settled_task(memory):
    shop = App()
    follower = shop.task(name="settled")(lambda name, outcome: seen.append(outcome))
    handle = shop.task(on_settled=follower)(fail_with).delay("unknown")
    memory.orbit.run_pending(shop)

    memory.orbit.reconcile_task(handle.id, memory.orbit.get_task(handle.id).revision, "FAILED", "not charged")
    memory.orbit.run_pending(shop)

    assert seen == ["FAILED"]


def mixes_steps_and_transactions(context):
    context.step("right", transaction.atomic(charge), 1)
    with transaction.atomic():
        context.step("wrong", charge, 2)


def test_a_step_can_open_a_transaction_but_cannot_run_inside_one(either):
    result = either.run(task(takes_context=True, steps=True, retry=1)(mixes_steps_and_transactions).enqueue())

    assert result.status == "FAILED"
    assert "'wrong' cannot be used inside transaction.atomic()" in result.errors[-1].traceback


def fail_once(name):
    seen.append(name)
    if seen.count(name) == 1:
        raise Group.DoesNotExist(name)


def pay(context):
    try:
        context.step("card", fail_once, "card")
    except Group.DoesNotExist:
        context.step("wallet", seen.append, "wallet")
    try:
        context.step("mail", fail_once, "mail")
    finally:
        context.step("clean up", str)


async def apay(context):
    try:
        await context.step("card", fail_once, "card")
    except Group.DoesNotExist:
        await context.step("wallet", seen.append, "wallet")
    try:
        await context.step("mail", fail_once, "mail")
    finally:
        await context.step("clean up", str)


@pytest.mark.parametrize("function", [pay, apay])
def test_a_retry_keeps_a_caught_exception_and_repeats_an_uncaught_one(function):
    with project(middleware=()) as memory:
        result = memory.run(task(function, takes_context=True, steps=True).enqueue())
        memory.orbit.advance(600)

        assert (memory.run(result).status, seen) == ("SUCCESSFUL", ["card", "wallet", "mail", "mail"])
