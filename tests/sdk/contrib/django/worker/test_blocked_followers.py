"""A follow-up task that cannot be enqueued is retried, and does not block those behind it."""

import pytest
from django.db import DataError, ProgrammingError
from django.db.models import F
from django.test import override_settings

from orbit_sdk import App, Config, PermissionDenied, QueueConfig, SubmitTask, Unknown
from orbit_sdk.app.follow_ups import AppFollowUps
from orbit_sdk.contract.limits import ENDINGS_MAX
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.tasks.endings import Postponed
from orbit_sdk.testing import orbit_in_memory
from tests.support.sdk.backend import sent, settings_of

pytestmark = pytest.mark.django_db
CALLS = []
BROKEN = set()


def fail(job):
    if job != "good":
        raise ValueError


def lose(job):
    raise Unknown


def record(job, outcome=None):
    CALLS.append(job)


def key_from_database(job, **details):
    if job in BROKEN:
        raise DataError("value too long")
    return "key"


@pytest.fixture(autouse=True)
def orbit():
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    CALLS.clear()
    BROKEN.clear()
    with orbit_in_memory() as orbit, override_settings(TASKS=settings_of()):
        yield orbit
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


def settle(orbit, handles):
    for handle in handles:
        unknown = orbit.get_task(handle.id)
        orbit.reconcile_task(unknown.task_id, unknown.revision, "SUCCEEDED", "The bank confirmed it.")


@pytest.mark.parametrize("count", [1, ENDINGS_MAX + 1])
def test_failures_pass_those_whose_calls_cannot_be_written(orbit, caplog, count):
    failing = task(on_failure=task(fairness_key=key_from_database)(record))(fail)
    BROKEN.update(range(count))
    for job in range(count + 1):
        sent(orbit, failing.enqueue(job))

    orbit.run_pending()
    assert [count] == CALLS
    assert "cannot be enqueued, and will be retried" in caplog.text

    BROKEN.clear()
    orbit.run_pending()
    assert sorted(CALLS) == list(range(count + 1))


def test_a_retry_is_logged_again_only_if_its_error_is_of_another_class(caplog):
    errors = [DataError("too long"), DataError("still too long"), ProgrammingError("no such column")]

    def enqueue():
        raise errors.pop(0)

    postponed = Postponed()
    while errors:
        postponed.attempt("on_failure task of task 1", enqueue)

    assert [str(logged.exc_info[1]) for logged in caplog.records] == ["too long", "no such column"]


@pytest.mark.parametrize("key", [lambda job, **details: job / 2, lambda job, **details: job.pk, lambda *_, **__: 7])
@pytest.mark.parametrize("option", ["on_failure", "on_settled"])
def test_a_call_whose_key_function_fails_is_skipped(orbit, caplog, option, key):
    follower = task(resource_key=key)(record)
    result = task(**{option: follower})(fail if option == "on_failure" else lose).enqueue("bad")
    orbit.run_pending()
    if option == "on_settled":
        settle(orbit, [result])

    orbit.run_pending()

    assert CALLS == []
    assert "cannot be enqueued and is skipped" in caplog.text
    assert "will be retried" not in caplog.text


def test_refused_entries_pass_one_whose_call_cannot_be_written(orbit):
    failing = task(on_failure=task(fairness_key=key_from_database)(record))(fail)
    BROKEN.add("first")
    for job in ("first", "second"):
        sent(orbit, failing.using(key=job).enqueue("good"))
        OutboxEntry.objects.filter(key=job).delete()
    for job in ("first", "second"):
        failing.using(key=job).enqueue(job)

    orbit.run_pending()
    assert CALLS == ["second"]

    BROKEN.clear()
    orbit.run_pending()
    assert CALLS == ["second", "first"]


def test_a_decision_passes_one_whose_call_cannot_be_written_and_a_new_worker_finds_that(orbit):
    lost = task(on_settled=task(fairness_key=key_from_database)(record))(lose)
    results = [lost.enqueue(job) for job in ("first", "second")]
    orbit.run_pending()
    BROKEN.add("first")
    settle(orbit, results)

    orbit.run_pending()
    assert CALLS == ["second"]

    BROKEN.clear()
    orbit.run_pending()
    assert CALLS == ["second", "first"]


@pytest.mark.parametrize("worker_is_new", [False, True])
def test_an_app_passes_a_follower_that_it_may_not_submit(orbit, monkeypatch, worker_is_new):
    app, submit = App(), orbit.submit_task
    lost = app.task(name="lose", on_settled=app.task(name="record")(record))(lose)
    handles = [lost.delay(job) for job in ("first", "second")]
    orbit.run_pending(app.handlers)
    settle(orbit, handles)

    def submit_unless_broken(key, request):
        if request.handler == "record" and request.payload["args"][0] in BROKEN:
            raise PermissionDenied(code="PERMISSION_DENIED", status=403, message="outside the credential's scope")
        return submit(key, request)

    monkeypatch.setattr(orbit, "submit_task", submit_unless_broken)
    BROKEN.add("first")
    worker = AppFollowUps(app, orbit)

    worker.run_once()
    orbit.run_pending(app.handlers)
    assert CALLS == ["second"]

    BROKEN.clear()
    (AppFollowUps(app, orbit) if worker_is_new else worker).run_once()
    orbit.run_pending(app.handlers)
    assert CALLS == ["second", "first"]


def fill(orbit, name):
    """Return a task that takes all the room in a new queue."""
    queue = orbit.create_queue(name, max_unfinished=1)
    request = SubmitTask(queue=queue.queue_id, handler="filler", payload=None)
    return orbit.get_task(orbit.submit_task("filler", request).task_id)


@pytest.mark.parametrize("count", [1, ENDINGS_MAX + 1])
@pytest.mark.parametrize("option", ["on_failure", "on_settled"])
def test_an_apps_follow_up_tasks_pass_those_of_a_full_queue(orbit, caplog, option, count):
    filler = fill(orbit, "mail")
    app, cause = App(Config(queues={"default": QueueConfig(), "mail": QueueConfig()})), lose
    if option == "on_failure":
        cause = fail
    notify = app.task(name="notify", queue="mail")(record)
    send = app.task(name="send", **{option: notify})(cause)
    charge = app.task(name="charge", **{option: app.task(name="refund")(record)})(cause)
    worker = AppFollowUps(app, orbit)
    worker.watch()
    handles = [*map(send.delay, range(count)), charge.delay("refund")]
    orbit.run_pending(app.handlers)
    if option == "on_settled":
        settle(orbit, handles)

    worker.catch_up()
    worker.catch_up()
    orbit.run_pending(app.handlers)
    assert CALLS == ["refund"]
    assert caplog.text.count("tasks of send wait for room") == 1

    orbit.cancel_task(filler.task_id, filler.revision)
    orbit.run_pending(app)
    assert ["refund", *range(count)] == CALLS


def test_django_follow_up_tasks_pass_those_of_a_full_queue(orbit):
    filler = fill(orbit, "email")
    send = task(on_failure=task(queue_name="email")(notify))(fail)
    charge = task(on_failure=task(record))(decline)
    send.enqueue("mail")
    charge.enqueue("refund")

    orbit.run_pending()
    assert CALLS == ["refund"]

    orbit.cancel_task(filler.task_id, filler.revision)
    OutboxEntry.objects.update(next_attempt_at=F("created_at"))
    orbit.run_pending()
    assert CALLS == ["refund", "mail"]


def decline(job):
    raise ValueError


def notify(job):
    CALLS.append(job)
