"""The options `atomic` and `reconcile` of Django tasks and App tasks, in the test helpers."""

import asyncio
import threading
from contextlib import contextmanager, suppress
from datetime import timedelta
from decimal import Decimal

import pytest
from django.contrib.auth.models import Group
from django.core.checks import run_checks
from django.db import IntegrityError, connection, transaction
from django.utils import timezone

from orbit_sdk import App, Cancelled, Config, ConfigError, Done, Fail, OrbitClient, RetryPolicy, Unknown
from orbit_sdk.contract.limits import STEP_RESULTS_BYTES_MAX, STEP_VALUE_BYTES_MAX
from orbit_sdk.contrib.django import compat, task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.models import CompletionRecord
from orbit_sdk.contrib.django.worker.atomic.records import KEY_REUSE_SECONDS
from orbit_sdk.contrib.django.worker.record_pruning import RecordPruner
from orbit_sdk.testing import orbit_in_memory, run_handler
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.django_db
IMMEDIATE = "django.tasks.backends.immediate.ImmediateBackend"
NO_ARGUMENTS = {"args": [], "kwargs": {}}
TASK_ID = "a" * 32


@pytest.fixture(autouse=True)
def orbit(settings):
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    settings.TASKS = settings_of()
    with orbit_in_memory() as orbit:
        yield orbit
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


def writes():
    return Group.objects.filter(name__startswith="write ").count()


def write(then="returns"):
    group = Group.objects.create(name=f"write {writes()}")
    match then:
        case "raises":
            raise LookupError("no such account")
        case "is canceled":
            raise Cancelled("REQUESTED")
        case "rolls back":
            transaction.set_rollback(True)
        case "catches":
            with suppress(IntegrityError):
                Group.objects.create(name=group.name)
        case "returns a model":
            return group
        case "returns too much":
            return "x" * 300_000
    return group.name


async def asynchronous():
    return None


def charge(order, cents=0):
    raise Unknown("the bank did not answer")


def find_charge(order, cents=0):
    return Done((order, cents))


# -- Tasks


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("then", "code"),
    [
        ("raises", "LookupError"),
        ("rolls back", "ROLLED_BACK"),
        ("catches", "ROLLED_BACK"),
        ("returns a model", "INVALID_RESULT"),
        ("returns too much", "RESULT_TOO_LARGE"),
    ],
)
def test_a_task_that_fails_commits_nothing(orbit, then, code):
    app = App()
    handle = app.task(atomic=True, retry=1, name="app")(write).delay(then)
    result = task(atomic=True, retry=1)(write).enqueue(then)

    orbit.run_pending(app)
    orbit.run_pending()

    assert [orbit.get_task(one.id).error.code for one in (handle, result)] == [code, code]
    assert (writes(), CompletionRecord.objects.count()) == (0, 0)


@pytest.mark.smoke
@pytest.mark.parametrize("kind", ["django", "app"])
def test_joined_calls_commit_once_and_a_later_call_commits_again(orbit, kind):
    app = App()
    define, served = (task, []) if kind == "django" else (app.task, [app])
    unique = define(atomic=True, unique=True)(write)

    for expected in ("write 0", "write 1"):
        calls = unique.enqueue_many([((), {}), (("returns",), {})])
        orbit.run_pending(*served)
        assert [orbit.get_task(one.id).result for one in calls] == [expected, expected]

    assert (writes(), CompletionRecord.objects.count()) == (2, 2)


@pytest.mark.parametrize(("seconds", "state"), [(0, "FAILED"), (60, "EXPIRED")])
def test_a_lost_last_attempt_that_committed_nothing_fails_unless_its_deadline_has_passed(orbit, seconds, state):
    result = task(atomic=True, retry=1, expires_in=60)(write).enqueue()
    orbit.run_pending(limit=0)  # This only sends the outbox.
    orbit.become_unknown(result.id)
    orbit.advance(seconds)

    orbit.run_pending()

    assert (orbit.get_task(result.id).state, writes()) == (state, 0)


def test_a_middleware_that_raises_after_the_function_rolls_it_back():
    @contextmanager
    def failing():
        yield
        raise OSError

    handler = App(Config(middleware=[failing])).task(atomic=True)(write).handler()

    assert (run_handler(handler, NO_ARGUMENTS).outcome, writes()) == ("FAILED", 0)


def test_a_second_attempt_gets_the_same_values_without_a_call():
    @App().task(atomic=True)
    def credit():
        return [write(), Decimal("1.10"), 0.1, 2**70, "你好 \U0001f600"]

    first, second = (run_handler(credit.handler(), NO_ARGUMENTS, task_id=TASK_ID, attempt=n).result for n in (1, 2))

    assert repr(first) == repr(second) == repr(["write 0", Decimal("1.10"), 0.1, 2**70, "你好 \U0001f600"])
    assert writes() == 1


@pytest.mark.parametrize(("seconds", "expected"), [(KEY_REUSE_SECONDS - 1, 1), (KEY_REUSE_SECONDS, 2)])
def test_a_key_means_the_same_work_until_orbit_can_forget_it(seconds, expected):
    handler = App().task(atomic=True)(write).handler()
    run_handler(handler, NO_ARGUMENTS, task_id=TASK_ID)

    def submitted_again(ctx, payload):
        ctx.task.origin = f"{TASK_ID}:{seconds}"
        return handler(ctx, payload)

    assert [run_handler(submitted_again, NO_ARGUMENTS).result for _ in range(2)] == [f"write {expected - 1}"] * 2
    assert writes() == expected


@pytest.mark.server_only("SQLite's wait is not changed")
@pytest.mark.parametrize("as_on_mysql", [False, True])
def test_the_function_has_the_projects_own_lock_timeout(monkeypatch, as_on_mysql):
    def lock_timeout():
        with connection.cursor() as cursor:
            cursor.execute("SELECT @@innodb_lock_wait_timeout" if connection.vendor == "mysql" else "SHOW lock_timeout")
            return cursor.fetchone()[0]

    monkeypatch.setattr("orbit_sdk.contrib.django.worker.atomic.records.LOCK_WAIT_SECONDS", 77)
    if as_on_mysql:
        monkeypatch.setattr(connection, "mysql_is_mariadb", False, raising=False)
    before = lock_timeout()

    assert run_handler(App().task(atomic=True)(lock_timeout).handler(), NO_ARGUMENTS).result == before


def test_the_completion_record_costs_few_statements(django_assert_max_num_queries):
    handler = App().task(atomic=True, name="empty")(lambda: "done").handler()
    for_the_savepoint = 2
    for_the_record = 5 if connection.display_name == "MySQL" else 3

    with django_assert_max_num_queries(for_the_savepoint + for_the_record):
        assert run_handler(handler, NO_ARGUMENTS).result == "done"


def test_the_immediate_backend_uses_a_savepoint_of_its_caller(settings):
    settings.TASKS = settings_of(IMMEDIATE)
    credit = task(atomic=True)(write)

    with transaction.atomic():
        failed, succeeded = credit.enqueue("raises"), credit.enqueue()

    assert (failed.status, succeeded.return_value, writes()) == ("FAILED", "write 0", 1)


def test_a_test_can_capture_the_callbacks(django_capture_on_commit_callbacks):
    handler = App().task(atomic=True, name="later")(lambda: transaction.on_commit(write)).handler()

    with django_capture_on_commit_callbacks(execute=True):
        run_handler(handler, NO_ARGUMENTS)
        assert writes() == 0

    assert writes() == 1


# -- Steps


def workflow_with_using(context):
    return [context.using(atomic=True).step(name, lambda **given: write(**given)) for name in ("debit", "credit")]


async def async_workflow_with_using(context):
    await context.using(once=True).step("uses the ORM", writes)
    return [await step for step in workflow_with_using(context)]


@pytest.mark.parametrize("function", [workflow_with_using, async_workflow_with_using])
def test_a_step_commits_once_across_crashes_and_replays_of_replays(orbit, function):
    task_id = task(steps=True, takes_context=True, retry=1)(function).enqueue().id
    for key in ("second", "third"):
        orbit.die_before_report("debit")
        orbit.run_pending()
        task_id = orbit.replay_task(key, task_id).task_id

    orbit.run_pending()

    assert (orbit.get_task(task_id).result, writes()) == (["write 0", "write 1"], 2)


def test_an_earlier_attempt_cannot_commit_a_step_that_has_failed_since():
    def handler(ctx, then):
        return ctx.using(atomic=True).step("debit", write, then)

    assert run_handler(handler, "raises", task_id=TASK_ID, attempt=2).error.code == "LookupError"
    assert run_handler(handler, "returns", task_id=TASK_ID, attempt=1).error.code == "ATTEMPT_FENCED"
    assert run_handler(handler, "returns", task_id=TASK_ID, attempt=3).result == "write 0"


def test_an_earlier_attempt_cannot_commit_a_step_that_was_canceled_since():
    def handler(ctx, then):
        with suppress(Cancelled):
            return ctx.using(atomic=True).step("debit", write, then)

    run_handler(handler, "is canceled", task_id=TASK_ID, attempt=2)
    run_handler(handler, "returns", task_id=TASK_ID, attempt=1)
    assert writes() == 0


@pytest.mark.parametrize(
    ("use", "message"),
    [
        (lambda ctx: ctx.using(atomic=True, once=True).step("a", write), "atomic cannot be combined with once"),
        (lambda ctx: ctx.using(atomic="other").step("a", write), "not in DATABASES"),
        (lambda ctx: ctx.using(atomic=True).step("a", lambda: ctx.step("b", write)), "inside a step with atomic=True"),
        (transaction.atomic(lambda ctx: ctx.using(atomic=True).step("a", write)), "inside transaction.atomic()"),
        (lambda ctx: ctx.using(atomic=True).step("a", write, "returns a model"), "the model Group cannot be sent"),
        (
            lambda ctx: [
                *(
                    ctx.step(str(number), lambda: "x" * (STEP_VALUE_BYTES_MAX - 2))
                    for number in range(STEP_RESULTS_BYTES_MAX // STEP_VALUE_BYTES_MAX)
                ),
                ctx.using(atomic=True).step("b", write),
            ],
            "bytes in total",
        ),
    ],
)
def test_a_step_that_cannot_be_atomic_writes_nothing(use, message):
    assert message in run_handler(lambda ctx, payload: use(ctx), None).error.message
    assert writes() == 0


# -- Deleting records


def test_a_record_stays_while_orbit_has_an_older_task(orbit):
    task(atomic=True)(write).enqueue()
    orbit.run_pending()
    (row,) = orbit.store.tasks.values()
    row.created_at = timezone.now() - timedelta(days=100)
    record, pruner = CompletionRecord.objects.values().get(), RecordPruner(orbit)
    CompletionRecord.objects.update(used_at=row.created_at)
    CompletionRecord.objects.create(**record | {"key": "recent"})
    assert sum(pruner.delete_batches()) == 0

    orbit.store.tasks.clear()

    assert sum(pruner.delete_batches()) == 1
    assert CompletionRecord.objects.get().key == "recent"


def test_records_that_must_stay_are_not_read_at_every_check(orbit, django_assert_num_queries):
    task(atomic=True)(write).enqueue()
    orbit.run_pending()
    (row,) = orbit.store.tasks.values()
    row.created_at = timezone.now() - timedelta(days=100)
    CompletionRecord.objects.update(used_at=row.created_at)
    pruner = RecordPruner(orbit)
    pruner.check(threading.Event())

    with django_assert_num_queries(0):
        pruner.check(threading.Event())


def test_a_record_outlives_its_task_as_long_as_a_key_can(orbit):
    task(atomic=True)(write).enqueue()
    orbit.run_pending()
    orbit.store.tasks.clear()
    CompletionRecord.objects.update(used_at=timezone.now() - timedelta(days=89))

    assert (sum(RecordPruner(orbit).delete_batches()), CompletionRecord.objects.count()) == (0, 1)


def test_a_record_of_another_namespace_stays(orbit_server):
    old = {"origin_time": 0, "handler": "gone", "used_at": timezone.now() - timedelta(days=100)}
    with (
        OrbitClient.from_credentials_file(orbit_server.aged.path, url=orbit_server.url) as own,
        OrbitClient.from_credentials_file(orbit_server.strict.path, url=orbit_server.url) as foreign,
    ):
        for key, client in (("own", own), ("foreign", foreign)):
            CompletionRecord.objects.create(key=key, queue_id=client.create_queue("old-records").queue_id, **old)

        assert sum(RecordPruner(own).delete_batches()) == 1
    assert CompletionRecord.objects.get().key == "foreign"


# -- Options


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (write, {"atomic": 3}, "atomic must be True, False or the alias"),
        (write, {"atomic": True, "steps": True}, "atomic cannot be combined with steps"),
        (asynchronous, {"atomic": True}, "atomic cannot be used with an async function"),
        (charge, {"atomic": True, "reconcile": find_charge}, "atomic cannot be combined with reconcile"),
        (charge, {"reconcile": find_charge, "retry": 3}, "reconcile cannot be combined with retry"),
        (charge, {"reconcile": find_charge, "steps": True}, "reconcile cannot be combined with steps"),
        (charge, {"reconcile": True}, "reconcile must be a function"),
        (charge, {"reconcile": lambda order: None}, "reconcile must accept the task's arguments"),
        (charge, {"reconcile": lambda order, cents: None}, "reconcile must accept the task's arguments"),
        (charge, {"reconcile_after": 5}, "reconcile_after needs reconcile"),
        (charge, {"reconcile": find_charge, "reconcile_after": -1}, "reconcile_after must be"),
    ],
)
def test_a_wrong_option_is_refused_at_import(function, options, message):
    with pytest.raises(compat.InvalidTaskError, match=message):
        task(**options)(function)
    with pytest.raises(ConfigError, match=message):
        App().task(**options)(function)


class NoMigrations:
    def allow_migrate(self, db, app_label, **hints):
        return app_label != "orbit_outbox"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"atomic": "ledger"}, "atomic names the database 'ledger'"),
        ({"atomic": True}, "atomic needs a table in the database 'default'"),
        ({"reconcile": f"{__name__}.missing"}, "cannot be imported"),
        ({"reconcile": f"{__name__}.writes"}, "reconcile must accept"),
    ],
)
def test_check_reports_what_an_import_cannot_know(settings, options, message):
    settings.DATABASE_ROUTERS = [NoMigrations()]
    task(**options)(charge)

    (found,) = [one.msg for one in run_checks() if one.id == "orbit_sdk.E003"]

    assert message in found


def test_defaults_are_left_out_where_they_do_not_fit(settings):
    assert options_of(task(atomic=True)(write)).retry_policy == RetryPolicy.safe()
    settings.TASKS = settings_of(DEFAULTS={"atomic": True, "retry": 5, "reconcile_after": 60})

    reconciled = options_of(task(reconcile=find_charge)(charge))

    assert (reconciled.atomic, reconciled.retry_policy, reconciled.reconcile_after.seconds) == (None, None, 60)
    assert [options_of(task(one)).atomic for one in (write, asynchronous)] == [True, None]


# -- Reconcile functions


async def find_charge_later(order, cents=0):
    await asyncio.sleep(0)
    return find_charge(order, cents)


@pytest.mark.parametrize("reconcile", [find_charge, find_charge_later, f"{__name__}.find_charge"])
def test_reconcile_gets_the_arguments_that_middleware_leaves(orbit, settings, reconcile):
    @contextmanager
    def tenant(context):
        del context.kwargs["tenant"]
        yield

    settings.TASKS = settings_of(MIDDLEWARE=[tenant])
    result = task(reconcile=reconcile)(charge).enqueue(7, cents=50, tenant="acme")

    orbit.run_pending()

    assert orbit.get_task(result.id).result == [7, 50]


def test_reconcile_gets_the_restored_arguments_of_an_app_task(orbit):
    app = App()

    @app.task(reconcile=lambda pair, amount: Done([type(pair).__name__, amount]))
    def pay(ctx, pair: tuple[int, int], amount: Decimal):
        raise Unknown

    handle = pay.delay((1, 2), Decimal("1.10"))
    orbit.run_pending(app)

    assert handle.get(timeout=0) == ["tuple", Decimal("1.10")]


def decline(order, cents=0):
    raise Fail("DECLINED")


@pytest.mark.parametrize(("reconcile", "state"), [(decline, "FAILED"), (lambda *args: Done(object()), "UNKNOWN")])
def test_only_the_reconcile_function_itself_can_fail_the_task(orbit, reconcile, state):
    result = task(reconcile=reconcile)(charge).enqueue(7)

    orbit.run_pending()

    assert orbit.get_task(result.id).state == state


def test_a_task_is_not_a_reconcile_function():
    for finder in (task(find_charge), App().task(find_charge)):
        with pytest.raises(compat.InvalidTaskError, match=r"reconcile must be a plain function, not a task: [a-z ]+$"):
            task(reconcile=finder)(charge)


def test_one_call_cannot_add_retries_to_a_reconciled_task(orbit):
    with pytest.raises(compat.InvalidTaskError, match="cannot be combined with retry"):
        task(reconcile=find_charge)(charge).using(retry=3).enqueue(7)
    with pytest.raises(ConfigError, match="cannot be combined with retry"):
        App().task(reconcile=find_charge)(charge).apply_async([7], retry=3)


def test_a_wrong_answer_names_the_function_and_not_its_wrapper(orbit, caplog):
    def is_charged(order, cents=0):
        return True

    task(reconcile=is_charged)(charge).enqueue(7)

    orbit.run_pending()

    assert f"{__name__}.charge stays UNKNOWN: the reconcile function {is_charged.__qualname__} must" in caplog.text
