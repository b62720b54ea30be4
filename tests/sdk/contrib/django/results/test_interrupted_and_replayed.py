"""What a project's calls, cancels and signals do after a failure, an interruption or a replay."""

import pytest
from django.db import transaction

from orbit_sdk import Debounce, Fail, NotDone, Unknown
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from tests.support.sdk.backend import orbit as orbit

pytestmark = [pytest.mark.database, pytest.mark.django_db]
ERRORS: list[Exception] = []  # Each run raises the next one, while there are any.
WRITTEN: list[str] = []


def write(text):
    if ERRORS:
        raise ERRORS.pop()
    WRITTEN.append(text)


def approve(context):
    context.step("prepare", write, "prepared")
    write(context.wait_for("approval"))


def find_nothing(text):
    return NotDone()


@pytest.fixture(autouse=True)
def clean():
    ERRORS.clear()
    WRITTEN.clear()
    yield
    OrbitBackend.known_tasks.clear()


@pytest.mark.parametrize("by_tag", [False, True])
def test_a_canceled_charge_does_not_run_after_not_done(orbit, by_tag):
    charge = task(write, reconcile=find_nothing, reconcile_after=120, tags="order:7")
    ERRORS.append(Unknown())
    result = charge.enqueue("charged")
    orbit.run_pending()

    with transaction.atomic():
        if by_tag:
            charge.get_backend().cancel_all(tag="order:7")
        else:
            result.cancel()
    orbit.advance(120)
    orbit.run_pending()

    assert (WRITTEN, orbit.get_task(result.id).state) == ([], "CANCELED")


@pytest.fixture
def replayed(orbit):
    """The result of a workflow whose replay waits for its signal."""
    ERRORS.append(Fail("BROKEN", "It is broken."))
    result = task(approve, steps=True, takes_context=True).enqueue()
    orbit.run_pending()
    orbit.replay_task("again", orbit.get_task(result.id).task_id)
    orbit.run_pending()
    return result


def test_a_signal_reaches_the_replay(orbit, replayed):
    with transaction.atomic():
        replayed.signal("approval", "approved")
    orbit.run_pending()

    assert (WRITTEN, replayed.refusals) == (["prepared", "approved"], [])


def test_a_cancel_reaches_the_replay(orbit, replayed):
    with transaction.atomic():
        replayed.cancel()
    orbit.run_pending()

    assert sorted(found.state for found in orbit.list_tasks()) == ["CANCELED", "FAILED"]


def test_the_latest_title_is_written_last(orbit):
    reindex = task(write, retry=3, debounce=Debounce("product:1", wait=0.001))
    ERRORS.append(ValueError())
    for title in ("Tea", "Green tea"):
        reindex.enqueue(title)
        orbit.run_pending()
        orbit.advance(0.01)
        orbit.run_pending()

    orbit.advance(60)
    orbit.run_pending()

    assert WRITTEN == ["Tea", "Green tea"]


def test_a_unique_call_runs_after_the_inquiry_about_an_interrupted_one(orbit):
    sync = task(write, unique="account:1", reconcile=find_nothing, reconcile_after=120)
    ERRORS.append(Unknown())
    for text in ("old", "new", "joined"):
        sync.enqueue(text)
        orbit.run_pending()
    assert WRITTEN == []

    orbit.advance(120)
    orbit.run_pending()

    assert WRITTEN == ["old", "new"]
