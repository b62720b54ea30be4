"""`on_failure` in the in-memory Orbit. `tests/system/sdk/test_on_failure.py` has real processes."""

from datetime import UTC, date, datetime, timedelta

import pytest
from django.core.checks import run_checks
from django.test import override_settings
from django.utils import timezone

from orbit_sdk import App, Config, Debounce, Fail, Unknown
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import FeedPosition, OutboxEntry
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.contrib.django.worker.follow_ups import FollowUps
from orbit_sdk.testing import orbit_in_memory
from tests.support.sdk.backend import sent, settings_of

pytestmark = pytest.mark.django_db
CALLS = []
ERROR = {"code": "DISK", "message": "full"}


def export(job):
    if job == "unknown":
        raise Unknown
    if job != "good":
        raise Fail("DISK", "full", retryable=True)


def record(job, state, error, result_id):
    CALLS.append((job, state, error, result_id))


def move(day: date, state):
    CALLS.append((day, state))
    raise ValueError


def move_failed(day: date, state):
    move(day, state)


def details_first(state, job): ...


@pytest.fixture(autouse=True)
def orbit():
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    CALLS.clear()
    with orbit_in_memory() as orbit, override_settings(TASKS=settings_of()):
        yield orbit
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


@pytest.fixture
def exporting():
    return task(on_failure=task(record))(export)


def states(orbit):
    orbit.run_pending()
    return [state for _, state, *_ in CALLS]


def refused(orbit, exporting):
    """A call whose key Orbit has for another one."""
    sent(orbit, exporting.using(key="taken").enqueue("good"))
    OutboxEntry.objects.filter(key="taken").delete()
    return exporting.using(key="taken").enqueue("refused")


@pytest.mark.smoke
def test_it_runs_after_the_last_attempt_and_again_after_a_replay(orbit, exporting):
    exporting.enqueue("good")
    result = exporting.using(retry=2).enqueue(7)
    assert states(orbit) == []
    row = orbit.get_task(result.id)
    orbit.run_task_now(row.task_id, row.revision)
    assert states(orbit) == ["FAILED"]

    orbit.replay_task("again", row.task_id)
    orbit.run_pending()
    orbit.advance(60)
    orbit.run_pending()

    assert [(7, "FAILED", ERROR, result.id)] * 2 == CALLS


@pytest.mark.parametrize("is_sent", [False, True])
def test_it_runs_after_a_cancel_and_an_expiry(orbit, exporting, is_sent):
    canceled, expired = exporting.enqueue(1), exporting.using(expires_in=60).enqueue(2)
    if is_sent:
        sent(orbit, canceled)
    canceled.cancel()
    orbit.advance(61)

    orbit.run_pending()

    assert sorted(CALLS) == [(1, "CANCELED", None, canceled.id), (2, "EXPIRED", None, expired.id)]


def test_an_unknown_outcome_counts_once_an_operator_decides_that_it_failed(orbit, exporting):
    result = exporting.enqueue("unknown")
    assert states(orbit) == []
    row = orbit.get_task(result.id)

    orbit.reconcile_task(row.task_id, row.revision, "FAILED", "There is no file.")

    assert states(orbit) == ["FAILED"]


def test_superseded_calls_are_no_failures(orbit, exporting):
    debounced = exporting.using(debounce=Debounce("k", 60))
    sent(orbit, debounced.enqueue(1))
    debounced.enqueue(2)
    debounced.enqueue("good")
    orbit.advance(61)

    assert states(orbit) == []


@pytest.mark.parametrize("use_tz", [True, False])
def test_it_runs_once_for_each_refusal_of_an_entry(orbit, exporting, settings, use_tz):
    settings.USE_TZ = use_tz
    result = refused(orbit, exporting)
    assert states(orbit) == states(orbit) == ["REFUSED"]
    assert (CALLS[0][2]["code"], CALLS[0][3]) == ("IDEMPOTENCY_CONFLICT", result.id)

    Relay(orbit).retry_refused()

    assert states(orbit) == ["REFUSED"] * 2


def test_it_runs_for_a_canceled_entry_that_orbit_cannot_accept(orbit, exporting):
    refused(orbit, exporting).cancel()

    assert states(orbit) == ["CANCELED"]


@pytest.fixture(params=["conflict", "missing queue"])
def refused_with_tag(request, orbit, exporting):
    """A refused call. Orbit accepts the placeholder that cancels it only if the cause was not a conflict."""
    orbit.run_pending()  # A worker watches for failures from now on.
    tagged = exporting.using(tags="order:7")
    if request.param == "conflict":
        sent(orbit, exporting.using(key="taken").enqueue("good"))
        OutboxEntry.objects.filter(key="taken").delete()
        result = tagged.using(key="taken").enqueue("refused")
        Relay(orbit).run_once()
    else:
        result = tagged.enqueue("refused")
        OutboxEntry.objects.update(state="REFUSED", error_code="NOT_FOUND", error_message="no such queue")
    return result


def cancel_by_tag(result):
    result.task.get_backend().cancel_all(tag="order:7")


@pytest.mark.parametrize("cancel", [cancel_by_tag, lambda result: result.cancel()], ids=["cancel_all", "cancel"])
def test_a_cancel_after_a_refusal_causes_no_second_call(orbit, refused_with_tag, cancel):
    assert states(orbit) == ["REFUSED"]
    OutboxEntry.objects.filter(key__startswith="failed:").delete()  # as retention does

    cancel(refused_with_tag)

    assert states(orbit) == ["REFUSED"]


def test_a_cancel_causes_the_call_if_no_worker_has_seen_the_refusal(orbit, refused_with_tag):
    cancel_by_tag(refused_with_tag)

    assert states(orbit) == ["CANCELED"]


@pytest.mark.parametrize("is_sent", [False, True])
def test_cancel_all_spares_the_call_for_a_refusal(orbit, exporting, refused_with_tag, is_sent):
    FollowUps(orbit, "default", lambda option: [exporting.module_path]).run_once()
    if is_sent:
        Relay(orbit).run_once()

    cancel_by_tag(refused_with_tag)

    assert states(orbit) == ["REFUSED"]


def test_a_cancel_after_an_entry_was_resent_causes_another_call(orbit, refused_with_tag):
    assert states(orbit) == ["REFUSED"]
    Relay(orbit).retry_refused()

    cancel_by_tag(refused_with_tag)

    assert states(orbit) == ["REFUSED", "CANCELED"]


def test_a_refusal_waits_for_a_worker_and_is_then_forgotten(orbit, exporting):
    orbit.run_pending()
    FeedPosition.objects.update(cursor=(datetime.now(UTC) - timedelta(days=3)).isoformat())
    refused(orbit, exporting)
    Relay(orbit).run_once()
    OutboxEntry.objects.update(updated_at=timezone.now() - timedelta(days=2))
    assert states(orbit) == ["REFUSED"]
    followers = OutboxEntry.objects.filter(key__startswith="failed:")
    followers.delete()

    orbit.run_pending()

    assert not followers.exists()


def test_adding_the_option_affects_waiting_tasks_but_not_old_failures(orbit):
    plain, follower = task(export), task(record)
    plain.enqueue("old")
    refused(orbit, plain)
    plain.using(run_after=timezone.now() + timedelta(hours=1)).enqueue("waiting")
    orbit.run_pending()

    with override_settings(TASKS=settings_of(TASK_OPTIONS={plain.module_path: {"on_failure": follower.module_path}})):
        orbit.advance(3601)
        orbit.run_pending()

    assert [job for job, *_ in CALLS] == ["waiting"]


def test_a_follower_gets_the_tasks_own_arguments_and_does_not_follow_itself(orbit):
    with override_settings(TASKS=settings_of(TASK_OPTIONS={"*": {"on_failure": f"{__name__}.move_failed"}})):
        task(move_failed)
        task(move).enqueue(date(2030, 1, 2), "Ohio")
        orbit.run_pending(limit=5)

    assert [(date(2030, 1, 2), "Ohio")] * 2 == CALLS


def test_a_failure_that_is_listed_again_after_a_crash_or_restore_runs_nothing(orbit, exporting):
    task_id = sent(orbit, exporting.enqueue(1))
    orbit.run_pending()
    orbit.store.record_failure(orbit.store.tasks[task_id])
    OutboxEntry.objects.all().delete()

    assert states(orbit) == ["FAILED"]


def test_sensitive_arguments_stay_sensitive(orbit, exporting):
    exporting.using(sensitive=True).enqueue("s3cret")
    refused(orbit, exporting.using(sensitive=True))

    orbit.run_pending()

    assert sorted(job for job, *_ in CALLS) == ["refused", "s3cret"]
    assert [orbit.get_task(one.task_id).sensitive for one in orbit.list_tasks()] == [True] * 4


def test_a_follower_that_cannot_be_enqueued_does_not_delay_others(orbit, caplog):
    follower = task(resource_key=lambda job, **details: str(1 / job))(record)
    task(on_failure=follower)(export).enqueue_many([((0,), {}), ((1,), {})])

    assert states(orbit) == ["FAILED"]
    assert "cannot be enqueued" in caplog.text


@pytest.mark.parametrize(
    ("name", "ids"), [("record", []), ("absent", ["E002"]), ("move", []), ("details_first", ["W014"])]
)
def test_the_system_check_reports_a_follower_that_cannot_run(name, ids):
    for function in (record, move, details_first):
        task(function)
    task(on_failure=f"{__name__}.{name}")(export)

    assert [message.id.partition(".")[2] for message in run_checks() if "on_failure" in message.msg] == ids


def test_an_app_task_of_a_project_gets_a_call_for_a_failure_and_for_a_refusal(orbit, monkeypatch):
    app, calls = App(Config(outbox=True)), []
    task(record)  # The project finds an App in a module that has tasks.
    monkeypatch.setitem(globals(), "project_app", app)
    failing = app.task(name="export", on_failure=app.task(name="note")(lambda job, state: calls.append((job, state))))(
        export
    )
    failing.apply_async([1], key="taken")
    orbit.run_pending()
    OutboxEntry.objects.filter(key="taken").delete()
    failing.apply_async([2], key="taken")

    orbit.run_pending()

    assert calls == [(1, "FAILED"), (2, "REFUSED")]
