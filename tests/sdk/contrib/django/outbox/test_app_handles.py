"""An App task can be scheduled, found by its ID and read, with and without the outbox."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from django.db import transaction

from orbit_sdk import App, Config, ConfigError, InvalidArgument, InvalidRequest, NotFound, TaskState, chain
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory

pytestmark = pytest.mark.django_db


def pair(value) -> tuple[int, int]:
    return value, value


@pytest.fixture
def orbit():
    with orbit_in_memory() as orbit:
        yield orbit


@pytest.fixture(params=[True, False], ids=["outbox", "direct"])
def app(request):
    return App(Config(outbox=request.param))


@pytest.fixture
def task(app):
    return app.task(name="pair")(pair)


def run(orbit, app):
    Relay(orbit).run_once()
    orbit.run_pending(app)


def test_a_task_is_found_before_and_after_it_runs(orbit, app, task):
    result_id = task.delay(1).id
    assert app.get_result(result_id).state is TaskState.READY

    run(orbit, app)

    assert app.get_result(result_id).get(0) == (1, 1)
    OutboxEntry.objects.all().delete()
    assert app.get_result(result_id).get(0) == (1, 1)


def test_a_flow_is_found(orbit, app, task):
    result_id = chain(task.s(1)).delay().id

    run(orbit, app)

    assert app.get_result(result_id).get(0) == [1, 1]


@pytest.mark.parametrize("old_task", ["unsent", "sent"])
def test_a_unique_call_after_a_cancel_runs(orbit, old_task):
    app = App(Config(outbox=True))
    task = app.task(name="pair", unique=True)(pair)
    old = task.delay(1)
    if old_task != "unsent":
        Relay(orbit).run_once()
    with transaction.atomic():
        old.cancel()
        new = task.delay(1)

    Relay(orbit).run_once()
    run(orbit, app)

    assert (old.state, new.state) == (TaskState.CANCELED, TaskState.SUCCEEDED)


def test_a_found_task_can_be_canceled(orbit, app, task):
    handle = task.delay(1)

    app.get_result(handle.id).cancel()
    run(orbit, app)

    assert handle.state is TaskState.CANCELED


def test_other_ids_are_not_found(orbit, app, task):
    own = task.delay(1).id
    foreign = App(app.config).task(name="other")(pair).delay(1).id

    for result_id in (foreign, "0" * 32, own[:8], "", None):
        with pytest.raises(NotFound):
            app.get_result(result_id)


def test_the_async_form_finds_a_task(orbit):
    app = App()
    handle = app.task(name="pair")(pair).delay(1)

    assert asyncio.run(app.aget_result(handle.id)).task_id == handle.task_id


@pytest.mark.parametrize("start", [{"delay": -1}, {"run_after": datetime(2020, 1, 1, tzinfo=UTC)}])
def test_a_start_time_in_the_past_runs_the_task_now(orbit, app, task, start):
    handles = [task.apply_async((1,), **start), chain(task.s(1)).apply_async(**start)]

    run(orbit, app)

    assert [handle.state for handle in handles] == [TaskState.SUCCEEDED] * 2


@pytest.mark.parametrize("option", ["delay", "run_after"])
def test_time_passes_for_a_task_that_was_just_enqueued(orbit, app, task, option):
    wait = timedelta(seconds=30)
    handle = task.apply_async((1,), **{option: wait if option == "delay" else datetime.now(UTC) + wait})
    expiring = task.apply_async((2,), expires_in=10)
    assert handle.state is TaskState.SCHEDULED

    orbit.advance(60)
    orbit.run_pending(app)

    assert (handle.state, expiring.state) == (TaskState.SUCCEEDED, TaskState.EXPIRED)


def test_time_passes_without_a_query_if_nothing_new_is_in_the_outbox(orbit, task, django_assert_num_queries):
    task.delay(1)
    orbit.advance(1)

    with django_assert_num_queries(0):
        orbit.advance(60)


@pytest.mark.parametrize(
    ("start", "message"),
    [
        ({"delay": datetime.now(UTC)}, "For a datetime, use run_after"),
        ({"delay": "5"}, "delay must be a number of seconds"),
        ({"delay": float("nan")}, "delay must be a number of seconds"),
        ({"run_after": datetime.now(UTC).replace(tzinfo=None)}, "run_after must be a datetime with a time zone"),
        ({"run_after": timedelta(1)}, "run_after must be a datetime with a time zone"),
        ({"run_after": datetime.now(UTC) + timedelta(days=4000)}, "run_after must be at most 3,650 days"),
        ({"delay": 1, "run_after": datetime.now(UTC)}, "cannot be combined"),
    ],
)
def test_an_invalid_start_time_is_refused_at_the_call(orbit, task, start, message):
    for send in (lambda: task.apply_async((1,), **start), lambda: chain(task.s(1)).apply_async(**start)):
        with pytest.raises(ConfigError, match=message):
            send()

    assert not OutboxEntry.objects.exists() and not list(orbit.list_tasks())


def test_a_delay_above_the_limit_is_refused_at_the_call_as_orbit_refuses_it(orbit, task):
    with pytest.raises(InvalidArgument, match="delay must be at most 3,650 days"):
        task.apply_async((1,), delay=timedelta(days=4000))


def test_an_empty_dictionary_means_no_positional_arguments(orbit, app, task):
    handle = task.apply_async({}, {"value": 1})

    run(orbit, app)

    assert handle.get(0) == (1, 1)


def test_an_outbox_app_uses_the_projects_client_unless_it_has_credentials(settings, monkeypatch):
    of_project = InMemoryOrbit()
    settings.TASKS = {
        "default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"CLIENT": of_project}}
    }
    for name in ("ORBIT_CREDENTIALS_FILE", "ORBIT_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    app = App(Config(outbox=True))
    assert app.client is of_project

    monkeypatch.setenv("ORBIT_URL", "http://orbit.invalid")
    monkeypatch.setenv("ORBIT_TOKEN", "token")

    assert app.client.credentials.url == "http://orbit.invalid"
    app.close()


def test_a_handle_reads_from_the_projects_server_even_after_the_app_used_the_environment(settings, monkeypatch):
    of_project = InMemoryOrbit()
    settings.TASKS = {
        "default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"CLIENT": of_project}}
    }
    of_project.create_queue("default")
    monkeypatch.setattr("orbit_sdk.app.app.OrbitClient.from_credentials", lambda credentials: InMemoryOrbit())
    monkeypatch.setenv("ORBIT_URL", "http://orbit.invalid")
    monkeypatch.setenv("ORBIT_TOKEN", "token")
    app = App(Config(outbox=True))
    handle = app.task(pair).delay(1)
    Relay(of_project).run_once()
    assert handle.state is TaskState.READY

    assert app.client is not of_project

    assert handle.state is TaskState.READY


def test_an_async_task_sees_the_uncommitted_rows_of_its_test(orbit):
    app = App(Config(outbox=True))

    @app.task
    async def count():
        return await OutboxEntry.objects.acount()

    handle = count.delay()
    run(orbit, app)

    assert handle.get(0) == 1


def test_an_argument_that_is_not_json_is_named(orbit, task):
    with pytest.raises(InvalidRequest, match=r"payload\.kwargs\.value: a value of type timedelta"):
        task.delay(value=timedelta(1))
