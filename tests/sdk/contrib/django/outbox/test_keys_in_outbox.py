"""Django tasks and App tasks with `fairness_key` and `debounce`, through the outbox."""

from typing import Any

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from orbit_sdk import App, Config, Debounce
from orbit_sdk.app import TaskSuperseded
from orbit_sdk.contrib.django.backend import OrbitTaskCanceled
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.backend import fresh_tasks
from tests.support.sdk.backend import orbit as orbit

pytestmark = [pytest.mark.database, pytest.mark.django_db]
WAIT_SECONDS = 60


def debounced_add() -> Any:
    return fresh_tasks().add.using(debounce=Debounce(lambda a, b: f"doc-{a}", WAIT_SECONDS))


@pytest.mark.parametrize("was_sent", [False, True])
def test_the_result_of_a_superseded_call_is_canceled_and_names_the_newer_one(
    orbit: InMemoryOrbit, was_sent: bool
) -> None:
    add = debounced_add()
    older = add.enqueue(1, 10)
    if was_sent:
        orbit.run_pending()
    add.enqueue(1, 20)

    orbit.run_pending()
    orbit.advance(WAIT_SECONDS)

    assert orbit.run_pending() == 1
    assert (older.wait(timeout=0).status, older.metadata["orbit_state"]) == ("FAILED", "CANCELED")
    assert [error.exception_class for error in older.errors] == [OrbitTaskCanceled]
    assert add.get_result(older.metadata["superseded_by"]).return_value == 21
    with pytest.raises(ValueError, match=f"a newer call .* replaced it.* {older.metadata['superseded_by']}"):
        _ = older.return_value


def test_enqueue_writes_its_keys_with_one_statement(orbit: InMemoryOrbit) -> None:
    add = debounced_add().using(fairness_key=lambda a, b: f"customer-{b}")

    with CaptureQueriesContext(connection) as statements:
        result = add.enqueue(1, 2)

    assert len(statements) == 1
    orbit.run_pending()
    assert [task.fairness_key for task in orbit.list_tasks()] == ["customer-2"]
    assert fresh_tasks().add.get_result(result.id).task.fairness_key == "customer-2"


@pytest.mark.parametrize("key", ["doc", lambda *args: "doc"])
def test_every_way_to_enqueue_stores_the_same_keys(orbit: InMemoryOrbit, key: Any) -> None:
    options = {"fairness_key": key, "debounce": Debounce(key, WAIT_SECONDS)}
    add = fresh_tasks().add.using(**options)
    app_add = App(Config(outbox=True)).task(name=add.module_path, queue="default", **options)(lambda a: a)

    add.enqueue(1)
    add.using(key="given").enqueue(1)
    add.enqueue_many([((1,), {})])
    app_add.delay(1)
    app_add.enqueue_many([((1,), {})])

    ((fairness_hash, burst),) = set(OutboxEntry.objects.values_list("fairness_hash", "burst"))
    assert fairness_hash and burst


def test_the_last_call_of_a_long_burst_runs(orbit: InMemoryOrbit) -> None:
    results = debounced_add().enqueue_many([((0, number), {}) for number in range(1200)])

    orbit.run_pending()
    orbit.advance(WAIT_SECONDS)

    assert orbit.run_pending() == 1
    assert results[-1].wait(timeout=0).return_value == 1199


def test_a_signal_for_a_superseded_call_is_refused(orbit: InMemoryOrbit) -> None:
    add = debounced_add()
    older = add.enqueue(1, 10)
    older.signal("approved")
    add.enqueue(1, 20)

    orbit.run_pending()

    assert len(older.refusals) == OutboxCommand.objects.count() == 1


def test_the_handle_of_a_superseded_app_task_is_canceled(orbit: InMemoryOrbit) -> None:
    save = App(Config(outbox=True)).task(name="save", debounce=Debounce("doc", WAIT_SECONDS))(lambda: 0)
    older, newer = save.delay(), save.delay()

    Relay(orbit).run_once()

    assert (older.state, newer.state) == ("CANCELED", "SCHEDULED")
    with pytest.raises(TaskSuperseded, match=newer.task_id) as raised:
        older.get(timeout=0)
    assert raised.value.superseded_by == newer.task_id
