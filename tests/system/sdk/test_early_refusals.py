"""What Orbit would refuse is refused at the call, and `check` reports entries that would never be sent."""

import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from django.core.checks import run_checks
from django.db import connection

from orbit_sdk import (
    App,
    Config,
    ConfigError,
    Debounce,
    InvalidRequest,
    OrbitClient,
    Priority,
    RetryPolicy,
    SubmitTask,
    chain,
    chord,
)
from orbit_sdk.contrib.django import OrbitBackend, task
from orbit_sdk.contrib.django.compat import InvalidTaskError
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.testing import orbit_in_memory
from tests.support.sdk.backend import BACKEND, aliases, settings_of

pytestmark = pytest.mark.django_db
APP = "orbit_sdk.contrib.django"
TOMORROW = datetime.now(UTC) + timedelta(days=1)
RETRIES = [RetryPolicy.safe(max_backoff_ms=500), RetryPolicy(initial_backoff_ms=10), RetryPolicy("ALWAYS")]


def work(value=None):
    return value


def warnings(code, **options):
    return [f"{one.msg} {one.hint}" for one in run_checks(**options) if one.id == f"orbit_sdk.{code}"]


@pytest.fixture
def app(settings, monkeypatch):
    settings.TASKS = {"default": {"BACKEND": BACKEND, "QUEUES": []}}
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})
    app = App(Config(outbox=True))
    monkeypatch.setattr(sys.modules[__name__], "project_app", app, raising=False)
    task(warnings)  # Checks look for Apps in the modules that have Django tasks.
    return app


def test_a_negative_priority_is_refused_with_a_node_of_the_default_policy(app, settings):
    settings.TASKS = settings_of(NODE={})
    low, normal = app.task(name="low", priority=Priority.LOW)(work), app.task(priority=0)(work)

    for send in (
        low.delay,
        lambda: normal.delay(priority=-1),
        lambda: low.enqueue_many([((), {})]),
        chain(normal.s(), low.s()).delay,
    ):
        with pytest.raises(ConfigError, match="priority must be from 0 to 9 in an AGED namespace"):
            send()

    assert not OutboxEntry.objects.exists()
    assert [text.partition(" must")[0] for text in warnings("W015")] == ["low: priority"]
    assert low.delay(priority=0)


@pytest.mark.parametrize("options", [{}, {"NODE": {}, "POLICY": "STRICT"}])
def test_a_negative_priority_is_written_if_orbit_may_take_it(app, settings, options):
    settings.TASKS = settings_of(**options)

    assert app.task(priority=Priority.LOW)(work).delay()
    assert not warnings("W015")


def test_a_flow_without_the_outbox_does_not_start_if_a_later_part_is_invalid():
    app = App()
    low, normal = app.task(name="low", priority=Priority.LOW)(work), app.task(work)

    with orbit_in_memory(), pytest.raises(ConfigError, match="low: priority"):
        chain(normal.s(), low.s()).delay()
    with pytest.raises(ConfigError, match="must be a signature"):
        chord([normal.s()], normal)


@pytest.mark.parametrize(("option", "value"), [("queue", "mail "), *(("retry", one) for one in RETRIES)])
def test_an_invalid_option_is_refused_and_reported(app, option, value):
    django_task = task(**{option.replace("queue", "queue_name"): value})(work)

    for send in (django_task.enqueue, lambda: django_task.enqueue_many([((), {})])):
        with pytest.raises(InvalidTaskError, match=rf"work: (calls\[0\]: )?{option}"):
            send()
    with pytest.raises(ConfigError, match=f"other: {option}"):
        app.task(name="other")(work).apply_async(**{option: value})

    assert not OutboxEntry.objects.exists()
    assert len(warnings("W015")) == 1


@pytest.fixture
def orbit(orbit_server):
    with OrbitClient.from_credentials_file(orbit_server.aged.path, url=orbit_server.url) as client:
        yield client


def test_submit_refuses_exactly_what_a_server_refuses(orbit, queue, settings):
    settings.TASKS = settings_of(POLICY="AGED")
    names = ("handler", "handler_version", "payload_version", "resource_key", "fairness_key", "unique_key")
    numbers = (-1, 0, 1, 9, 10, 99, 100, 86_400_000, 86_400_001, 315_360_000_001, 1.5, True)
    cases = [
        *({name: text} for name in names for text in ("", " a", "a\n", "é" * 128, "é" * 129, 1)),
        *({name: one} for name in ("priority", "delay_ms", "expires_in_ms", "attempt_timeout_ms") for one in numbers),
        *({"retry": one} for one in (*RETRIES, RetryPolicy.safe(101), RetryPolicy.safe(max_backoff_ms=1000))),
        {"available_at": TOMORROW + timedelta(days=3650)},
        {"delay_ms": 0, "available_at": TOMORROW},
        {"expires_in_ms": 5000, "available_at": TOMORROW},
        {"expires_in_ms": 5000, "delay_ms": 5000},
        {"expires_in_ms": 5000, "debounce": Debounce("k", 5)},
        {"parent_fencing_token": None, "parent_task_id": "a" * 32},
        {"parent_task_id": "a", "parent_fencing_token": "1"},
    ]
    refused = set()
    for number, case in enumerate(cases):
        key, submission = f"{queue}-{number}", replace(SubmitTask(queue, "h", None), **case)
        try:
            outbox.submit(key, submission)
        except InvalidRequest as error:
            assert error.field.startswith(f"task.{next(iter(case))}")
            refused.add(outbox.add(key, submission).key)

    while (done := Relay(orbit).run_once()).seen:
        assert not done.later

    assert set(OutboxEntry.objects.exclude(state="SENT").values_list("key", flat=True)) == refused


@pytest.mark.parametrize(
    ("given", "count"),
    [
        ({"TENANT_APPS": [APP]}, 1),
        ({"SHARED_APPS": [APP], "TENANT_APPS": [f"{APP}.apps.OrbitConfig"]}, 1),
        ({"HAS_MULTI_TYPE_TENANTS": True, "TENANT_TYPES": {"public": {"APPS": [APP]}, "shop": {"APPS": [APP]}}}, 1),
        ({"TENANTS": {"public": {"APPS": []}, "default": {"APPS": [APP]}}}, 1),
        ({"SHARED_APPS": [APP], "TENANT_APPS": ["shop"], "TENANTS": ["acme"]}, 0),
    ],
)
def test_check_reports_an_outbox_for_each_tenant(settings, given, count):
    for name, value in given.items():
        setattr(settings, name, value)

    assert len(warnings("W016")) == count


@pytest.mark.postgresql_only("schemas")
def test_check_reports_a_table_that_remains_in_the_schema_of_a_tenant(settings):
    settings.TENANT_APPS = ["shop"]
    with connection.cursor() as cursor:
        cursor.execute("CREATE SCHEMA acme CREATE TABLE orbit_outbox_outboxentry (id int)")

    (warning,) = warnings("W016", tags=["database"], databases=["default"])

    assert "acme" in warning


class ElsewhereRouter:
    def db_for_write(self, model, **hints):
        return "elsewhere"


@pytest.mark.each_engine
def test_check_reports_entries_that_need_another_relay(settings):
    settings.TASKS = aliases(default={}, reports={"CREDENTIALS_FILE": "reports.json"})
    for backend in ("default", "reports", "removed"):
        outbox.add(backend, SubmitTask("work", "h", None), backend=backend)
    options = {"tags": ["database"], "databases": ["default"]}
    assert not warnings("W017", **options)

    OutboxEntry.objects.update(next_attempt_at=TOMORROW - timedelta(days=2))

    removed, reports = warnings("W017", **options)
    assert "Restore TASKS['removed']" in removed and "--backend reports" in reports and "Restore" not in reports
    settings.DATABASE_ROUTERS = [ElsewhereRouter()]
    assert "--database default`" in warnings("W017", **options)[0]
