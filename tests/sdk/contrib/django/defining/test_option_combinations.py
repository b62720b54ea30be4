"""Options that come from several places, or that meet in one task."""

import sys
from decimal import Decimal

import pytest
from django.test import override_settings

from orbit_sdk import App, Config, ConfigError, Debounce, Unknown
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.worker.follow_ups import FollowUps
from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks
from orbit_sdk.testing import orbit_in_memory
from orbit_sdk.worker.handling.handlers import Handlers
from tests.support.sdk.backend import sent, settings_of

pytestmark = pytest.mark.django_db
OUTCOMES = []


def ping():
    return None


def charge(order):
    raise Unknown("the bank did not answer")


def charge_and_time_out(order):
    raise Unknown("the bank may have taken the money") from TimeoutError("no reply")


def record(order, outcome):
    OUTCOMES.append((order, outcome))


@pytest.fixture(autouse=True)
def orbit():
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    OUTCOMES.clear()
    with orbit_in_memory() as orbit, override_settings(TASKS=settings_of()):
        yield orbit
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


@pytest.fixture
def app(monkeypatch):
    """An App that a module with Django tasks defines."""
    task(ping)
    app = App(Config(outbox=True))
    monkeypatch.setattr(sys.modules[__name__], "project_app", app, raising=False)
    return app


def settle(orbit, result):
    orbit.run_pending()
    row = orbit.get_task(result.id)
    orbit.reconcile_task(row.task_id, row.revision, "SUCCEEDED", "The bank confirmed it.")


def follow(orbit):
    project = ProjectTasks()
    return FollowUps(orbit, "default", project.names_with, project.apps).run_once()


def test_default_steps_are_left_out_for_a_task_in_a_process():
    with override_settings(TASKS=settings_of(DEFAULTS={"steps": True, "retry_on": OSError})):
        options = options_of(task(process=True)(charge))

    assert (options.process, options.steps, options.retry_policy, options.retry_on) == (True, None, None, None)


def test_on_settled_from_the_settings_makes_the_worker_ask_for_settlements():
    task(charge)
    assert not ProjectTasks().names_with("on_settled")

    by_name = {f"{__name__}.charge": {"on_settled": f"{__name__}.record"}}
    with override_settings(TASKS=settings_of(TASK_OPTIONS=by_name)):
        assert ProjectTasks().names_with("on_settled")


def test_the_projects_worker_follows_on_settled_of_an_app_task(orbit, app):
    charging = app.task(name="charge", on_settled="record")(charge)
    app.task(name="record")(record)
    settle(orbit, charging.delay(Decimal("1.5")))

    orbit.run_pending()

    assert ProjectTasks().names_with("on_settled")
    assert [outcome for _, outcome in OUTCOMES] == ["SUCCEEDED"]


@pytest.mark.parametrize("kind", ["django", "app"])
def test_a_shared_task_is_followed_once_with_the_arguments_that_it_ran_with(orbit, app, kind):
    define = task if kind == "django" else app.task
    charging = define(unique="all", on_settled=define(record))(charge)
    _, joined = charging.enqueue_many([((1,), {}), ((2,), {})])
    settle(orbit, joined)

    orbit.run_pending()

    assert OUTCOMES == [(1, "SUCCEEDED")]


def test_a_debounced_follower_does_not_overtake_one_that_waits_in_the_outbox(orbit, app):
    follower = app.task(queue="books", debounce=Debounce("totals", 5))(record)
    first, second = app.task(on_settled=follower)(charge).enqueue_many([((1,), {}), ((2,), {})])
    books = orbit.create_queue("books", max_unfinished=0)
    settle(orbit, first)
    follow(orbit)
    orbit.update_queue(books.queue_id, books.revision, max_unfinished=None)
    orbit.reconcile_task(second.task_id, second.task().revision, "FAILED", "The bank declined it.")

    follow(orbit)
    orbit.advance(5)
    orbit.run_pending()

    assert OUTCOMES == [(2, "FAILED")]


def test_a_debounced_follower_whose_ending_is_listed_again_does_not_replace_a_newer_call(orbit, app):
    follower = app.task(debounce=Debounce("totals", 5))(record)
    settle(orbit, app.task(on_settled=follower)(charge).delay(1))
    listed = orbit.store.endings["SETTLEMENT"].copy()
    orbit.run_pending()
    follower.delay(2, "FAILED")
    orbit.store.endings["SETTLEMENT"].update(listed)

    assert follow(orbit) == 1
    orbit.advance(5)
    orbit.run_pending()

    assert OUTCOMES == [(2, "FAILED")]


def test_the_projects_worker_refuses_an_app_task_with_an_unknown_on_settled(app):
    app.task(name="charge", on_settled="missing")(charge)

    with pytest.raises(ConfigError, match="on_settled"):
        ProjectTasks().register(Handlers())


@pytest.mark.parametrize("of_app", [False, True])
def test_a_follower_whose_resource_key_fails_does_not_block_later_ones(orbit, app, caplog, of_app):
    define = app.task if of_app else task
    follower = define(resource_key=lambda order, outcome: f"part-{1 // order}")(record)
    charging = define(on_settled=follower)(charge)
    results = charging.enqueue_many([((0,), {}), ((1,), {})])
    for result in results:
        settle(orbit, result)

    orbit.run_pending()

    assert OUTCOMES == [(1, "SUCCEEDED")]
    assert "is skipped" in caplog.text


def test_a_follower_that_other_code_has_enqueued_is_confirmed(orbit):
    follower = task(record)
    settle(orbit, task(on_settled=follower)(charge).enqueue(1))
    event = orbit.events().items[-1]
    follower.using(key=f"settled:{event.task_id}:{event.revision}", timeout=5).enqueue(1, outcome="SUCCEEDED")

    orbit.run_pending()

    assert OUTCOMES == [(1, "SUCCEEDED")]
    assert follow(orbit) == 0


def test_the_task_of_a_result_computes_its_keys_for_each_new_call(orbit):
    defined = task(key=lambda order: f"charge-{order}", resource_key=lambda order: f"order-{order}")(charge)
    first = defined.get_result(defined.enqueue(1).id)

    second = first.task.enqueue(2)

    assert orbit.get_task(sent(orbit, second)).resource_key == "order-2"


def test_the_error_of_an_unknown_task_has_its_message_and_its_cause(orbit):
    result = task(charge_and_time_out).enqueue(1)
    orbit.run_pending()
    result.refresh()

    (error,) = result.errors
    assert error.traceback.endswith("TimeoutError: no reply\n\nUNKNOWN: the bank may have taken the money")
