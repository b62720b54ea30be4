"""Schedules with arguments, of Django tasks and App tasks, declared in code or set at run time."""

from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest
from asgiref.sync import async_to_sync
from django.core.checks import run_checks
from django.db import transaction
from django.test import override_settings

from orbit_sdk import App, Config, ConfigError, Debounce, Schedule
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.compat import InvalidTaskError
from orbit_sdk.testing import orbit_in_memory
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.django_db
HOUR = timedelta(hours=1)
INVALID = (ConfigError, InvalidTaskError)


def report(customer):
    return customer


def typed_report(customer: UUID):
    return customer.int


def renamed_report(customer):
    return customer


@pytest.fixture(autouse=True)
def orbit():
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    with orbit_in_memory() as orbit, override_settings(TASKS=settings_of()):
        yield orbit
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


class Tasks:
    def __init__(self, orbit, app):
        self.orbit, self.app = orbit, app
        self.define = task if app is None else app.task

    def runs_after(self, hours):
        self.orbit.advance(hours * 3600)
        self.orbit.run_pending(self.app)
        return [self.orbit.get_task(one.task_id) for one in self.orbit.list_tasks()]

    def results_after(self, hours):
        return sorted(run.result for run in self.runs_after(hours))


@pytest.fixture(params=["django", "app"])
def tasks(request, orbit):
    return Tasks(orbit, App(Config(outbox=True)) if request.param == "app" else None)


@pytest.mark.smoke
def test_runs_have_their_arguments_and_the_options_of_the_task(tasks):
    declared = [Schedule("a", HOUR, args=["a"]), Schedule("b", "@hourly", kwargs={"customer": "b"})]
    defined = tasks.define(report, schedule=declared, timeout=7, fairness_key=lambda customer: customer)
    defined.set_schedule("c", "@hourly", args=["c"])

    runs = sorted((run.result, run.fairness_key, run.attempt_timeout_ms) for run in tasks.runs_after(1))

    assert runs == [(name, name, 7000) for name in "abc"]
    assert defined in {defined}


def test_a_schedule_is_replaced_and_deleted_and_repeated_calls_are_harmless(tasks):
    defined = tasks.define(report)
    for _ in range(2):
        defined.set_schedule("a", HOUR, args=[1])
        tasks.orbit.advance(1800)
    async_to_sync(defined.aset_schedule)("a", HOUR, args=[2])
    tasks.orbit.advance(3600)
    defined.delete_schedule("a")
    async_to_sync(defined.adelete_schedule)("a")
    assert tasks.results_after(5) == [1, 2]


def test_runs_get_typed_arguments(tasks):
    defined = tasks.define(typed_report, schedule=Schedule("a", HOUR, args=[UUID(int=1)]))
    defined.set_schedule("b", HOUR, args=[UUID(int=2)])
    defined.set_schedule("c", HOUR, kwargs={"customer": UUID(int=3)})
    assert tasks.results_after(1) == [1, 2, 3]


def test_a_rollback_discards_changes(tasks):
    defined = tasks.define(report)
    with transaction.atomic():
        defined.set_schedule("a", HOUR, args=[1])
    with transaction.atomic():
        defined.delete_schedule("a")
        defined.set_schedule("b", HOUR, args=[2])
        transaction.set_rollback(True)
    assert tasks.results_after(1) == [1]


def test_a_renamed_task_replaces_its_earlier_schedule(orbit):
    App().task(report, name="old").set_schedule("a", HOUR, args=[1])
    tasks = Tasks(orbit, App())
    tasks.define(renamed_report, aliases=["old"]).set_schedule("a", HOUR, args=[2])
    assert tasks.results_after(1) == [2]


@pytest.mark.parametrize("options", [{"key": "k"}, {"debounce": Debounce("k", 5)}, {"sensitive": True}])
def test_an_option_that_a_schedule_cannot_have_is_refused(tasks, options):
    with pytest.raises(INVALID, match=f"report: a schedule cannot have {next(iter(options))}"):
        tasks.define(report, **options).set_schedule("a", HOUR, args=[1])


def test_run_after_is_refused():
    with pytest.raises(InvalidTaskError, match="cannot have run_after"):
        task(report).using(run_after=datetime.now(UTC)).set_schedule("a", HOUR, args=[1])


def test_mistakes_are_refused_at_the_call(tasks):
    defined = tasks.define(report, schedule=Schedule("declared", HOUR, args=[1]))
    for mistake, message in [
        ({"name": "declared"}, "declared in code"),
        ({"name": "x" * 128}, "together with"),
        ({"when": "61 * * * *"}, "cron"),
        ({"timezone": "Mars"}, "time zone"),
        ({"args": "a"}, "list or a tuple"),
        ({"args": []}, "customer"),
    ]:
        with pytest.raises((*INVALID, TypeError), match=message):
            defined.set_schedule(**{"name": "a", "when": HOUR, "args": [2], **mistake})
    assert tasks.results_after(1) == [1]


def test_mistakes_in_declared_schedules_are_reported():
    with pytest.raises(InvalidTaskError, match="more than once"):
        task(report, schedule=[Schedule("a", HOUR)] * 2)
    with pytest.raises(ConfigError, match="do not fit"):
        App().task(report, schedule=Schedule("a", HOUR))
    task(report, schedule=Schedule("a", HOUR))
    assert ["report:a" in one.msg for one in run_checks() if one.id == "orbit_sdk.W013"] == [True]


def test_djangos_dummy_backend_ignores_schedules(orbit):
    with override_settings(TASKS={"default": {"BACKEND": "django.tasks.backends.dummy.DummyBackend"}}):
        task(report).set_schedule("a", HOUR, args=[1])
    assert Tasks(orbit, None).runs_after(1) == []
