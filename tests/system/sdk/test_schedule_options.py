"""A schedule that was set at run time follows its task's options through a deploy."""

import secrets
import threading
from contextlib import contextmanager
from unittest.mock import patch
from uuid import UUID

import pytest
from django.test import override_settings

from orbit_sdk import App, Config
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.worker.schedules import project_schedules
from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks
from orbit_sdk.tasks import schedules
from tests.support.waiting import eventually

pytestmark = pytest.mark.processes
YEARLY = "0 3 1 1 *"
CUSTOMER = UUID(int=7)
TENANT = []


def report(customer: UUID): ...


def current_tenant():
    return TENANT[-1] if TENANT else None


@pytest.fixture
def stored(orbit, queue, monkeypatch):
    """Return a function that reads the `task` of each plan in the queue, by the end of the plan's name."""
    monkeypatch.setattr(schedules, "SYNC_SECONDS", 0.05)
    queue_id = orbit.get_queue(queue).queue_id

    def own_plans():
        return [plan for plan in orbit.list_plans() if plan.definition["task"]["queue_id"] == queue_id]

    yield lambda: {plan.name[-1]: plan.definition["task"] for plan in own_plans()}
    for plan in own_plans():
        orbit.delete_plan(plan.plan_id)


@pytest.fixture
def project(orbit, queue):
    options = {"CLIENT": orbit, "SCHEDULE_SOURCE": queue, "CURRENT_TENANT": f"{__name__}.current_tenant"}
    backend = {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "QUEUES": [queue], "OPTIONS": options}
    with patch.dict(OrbitBackend.known_tasks, clear=True), override_settings(TASKS={"default": backend}):
        yield


@contextmanager
def django_worker(orbit):
    stopping = threading.Event()
    sync = threading.Thread(target=project_schedules(ProjectTasks(), orbit).run, args=[stopping])
    sync.start()
    try:
        yield
    finally:
        stopping.set()
        sync.join()


def deploy(queue, **options):
    OrbitBackend.known_tasks.clear()
    return task(report, queue_name=queue, **options)


@pytest.mark.smoke
def test_a_django_tasks_schedules_follow_a_deploy_except_in_what_their_call_chose(project, orbit, queue, stored):
    old = deploy(queue, retry=3, timeout=7)
    old.set_schedule("a", YEARLY, args=[CUSTOMER])
    old.using(retry=5, tags="own").set_schedule("b", YEARLY, args=[CUSTOMER])
    with patch(f"{__name__}.TENANT", ["acme"]):
        old.set_schedule("c", YEARLY, kwargs={"customer": CUSTOMER})
    before = stored()

    deploy(queue, timeout=9, resource_key=lambda customer: f"customer-{customer.int}", tags="report")
    with django_worker(orbit):
        eventually(lambda: {run["attempt_timeout_ms"] for run in stored().values()} == {9000}, describe=stored)

    runs = stored()
    assert {name: run.get("retry") for name, run in runs.items()} == {"a": None, "b": before["b"]["retry"], "c": None}
    assert [runs[name]["resource_key"] for name in "abc"] == ["customer-7", "customer-7", "tenant:acme/customer-7"]
    assert [set(runs[name]["tags"]) for name in "abc"] == [{"report"}, {"own"}, {"tenant:acme", "tenant:acme/report"}]
    assert [runs[name]["payload"] for name in "abc"] == [before[name]["payload"] for name in "abc"]


def test_a_key_function_that_fails_for_one_schedule_does_not_stop_the_others(project, orbit, queue, stored, caplog):
    old = deploy(queue, retry=3)
    old.set_schedule("a", YEARLY, args=[UUID(int=0)])
    old.set_schedule("b", YEARLY, args=[CUSTOMER])

    deploy(queue, fairness_key=lambda customer: str(7 // customer.int))
    with django_worker(orbit):
        eventually(lambda: stored()["b"].get("fairness_key") == "1", describe=stored)

    assert caplog.text.count("report:a keeps its options") == 1


def test_an_app_tasks_schedules_follow_a_deploy_also_if_old_code_sets_one_later(orbit, queue, stored):
    config, name = Config(default_queue=queue, schedule_source=queue), f"report-{secrets.token_hex(4)}"
    old, new = App(config, client=orbit), App(config, client=orbit)
    old_task = old.task(report, name=name, retry=3, timeout=5)
    new.task(report, name=name, fairness_key=lambda customer: str(customer.int))
    old_task.set_schedule("a", YEARLY, args=[CUSTOMER])

    with new.worker():
        eventually(lambda: "retry" not in stored()["a"], describe=stored)
        old_task.set_schedule("b", YEARLY, args=[CUSTOMER])  # by a web process that has the old code
        eventually(lambda: "retry" not in stored()["b"], describe=stored)

    assert {run["fairness_key"] for run in stored().values()} == {"7"}
