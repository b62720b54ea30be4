"""The system checks of the worker and the outbox table, and the worker's background checks."""

import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.core.checks import run_checks
from django.db import OperationalError, connection
from django.test import override_settings

from orbit_sdk import App, ConfigError, ConnectionLost
from orbit_sdk.contract.limits import HELLO_QUEUES_MAX
from orbit_sdk.contrib.django import OrbitBackend, task
from orbit_sdk.contrib.django.checks.project import _check_schedules, check_outbox_engine
from orbit_sdk.contrib.django.compat import task_backends
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.server import discovery
from orbit_sdk.contrib.django.worker import polling
from orbit_sdk.contrib.django.worker.schedules import find_schedules
from orbit_sdk.contrib.django.worker.task_worker import discover, register
from orbit_sdk.errors import api_error
from orbit_sdk.testing import orbit_in_memory
from orbit_sdk.worker.handling.handlers import Handlers
from tests.support.sdk.backend import BACKEND, fresh_tasks, settings_of


@pytest.mark.smoke
def test_check_reports_more_queues_than_a_worker_can_serve():
    queues = [f"queue-{number}" for number in range(HELLO_QUEUES_MAX + 1)]

    with override_settings(TASKS={"default": {"BACKEND": BACKEND, "QUEUES": queues}}):
        messages = [found.msg for found in run_checks(databases=[]) if found.id == "orbit_sdk.W010"]

    assert len(messages) == 1 and f"the limit per worker is {HELLO_QUEUES_MAX}" in messages[0]


def report(customer=1):
    return customer


@pytest.mark.parametrize("is_django_task", [True, False])
def test_a_scheduled_task_whose_key_needs_arguments_is_named(is_django_task, settings, monkeypatch):
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})  # later tests must not find this task
    settings.TASKS = {"default": {"BACKEND": BACKEND}}
    project, app = SimpleNamespace(backend=task_backends["default"], tasks={}, apps=[]), App()
    options = {"schedule": "0 3 * * *", "fairness_key": lambda customer, day: day, "resource_key": lambda *args: "r"}
    if is_django_task:
        project.tasks["shop.report"] = task(**options)(report)
    else:
        app.task(name="shop.report", **options)(report)
        project.apps.append(app)

    (warning,) = _check_schedules(project)

    assert warning.msg.startswith("shop.report: the function in fairness_key needs arguments")
    with pytest.raises(ConfigError, match=r"^shop\.report: the fairness_key function failed"):
        find_schedules(project, None)


@pytest.mark.database
@pytest.mark.django_db(transaction=True)
@pytest.mark.each_engine
def test_check_reports_an_outbox_table_without_transactions(monkeypatch):
    assert not list(check_outbox_engine(None, databases=["default"]))
    if connection.vendor != "mysql":
        return
    with connection.cursor() as cursor, monkeypatch.context() as patch:
        patch.setattr(OutboxEntry._meta, "db_table", "outbox_on_myisam")
        cursor.execute("CREATE TABLE outbox_on_myisam (id INT PRIMARY KEY) ENGINE=MyISAM")
        try:
            found = [message.id for message in check_outbox_engine(None, databases=["default"])]
        finally:
            cursor.execute("DROP TABLE outbox_on_myisam")

    assert found == ["orbit_sdk.W011"]


def test_a_missing_permission_is_logged_once(monkeypatch, caplog):
    monkeypatch.setattr(polling, "DENIED_SECONDS", 0.0)
    stopping, calls = threading.Event(), []

    def denied():
        calls.append(None)
        if len(calls) == 3:
            stopping.set()
        raise api_error(code="PERMISSION_DENIED", status=403, message="denied")

    polling.poll(stopping, denied, "report UNKNOWN tasks")

    assert (len(calls), caplog.text.count("tasks:read")) == (3, 1)


def test_a_check_that_works_again_says_so(no_database, monkeypatch, caplog):
    monkeypatch.setattr(polling, "FAILURE_SECONDS", 0)
    stopping, check = threading.Event(), Mock(side_effect=[ConnectionLost("refused"), 0, 0])
    monkeypatch.setattr(stopping, "wait", lambda seconds: check.call_count == 3)

    polling.poll(stopping, check, "report UNKNOWN tasks")

    assert caplog.messages[1:] == ["This worker can report UNKNOWN tasks again."]


def test_an_unreachable_database_is_not_taken_for_a_missing_migration(monkeypatch):
    monkeypatch.setattr(connection, "ensure_connection", Mock(side_effect=OperationalError("refused")))

    with pytest.raises(ConfigError, match=r"^cannot connect to the project's database: refused$"):
        discovery.require_table()


def test_the_tasks_of_a_backend_become_handlers():
    with orbit_in_memory(), override_settings(TASKS=settings_of()):
        path = fresh_tasks().add.module_path
        handlers = Handlers()

        register(handlers, "default")

        assert path in discover("default") and handlers.get(path, "v1") is not None
