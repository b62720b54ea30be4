"""Runs one workflow as a Django task or an App task, with and without the outbox, on the in-memory Orbit."""

import inspect
from contextvars import ContextVar
from datetime import timedelta

import pytest
from django.utils import timezone

from orbit_sdk import App, Config
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.testing import orbit_in_memory
from orbit_sdk.worker.workflows import branches
from tests.support.sdk.backend import settings_of

sent = []
defined = {}
tenant = ContextVar("tenant", default=None)


def current_tenant():
    return tenant.get()


def receipt(value):
    sent.append(value)


def renamed_receipt(value):
    sent.append(value)


def workflow(context):
    return defined["body"](context)


async def async_workflow(context):
    return await defined["body"](context)


class Sender:
    """A Django task or an App task, with one interface."""

    def __init__(self, kind, declared):
        self.task, self._is_django = declared, kind == "Django"

    def __call__(self, value):
        return self.task.enqueue(value) if self._is_django else self.task.delay(value)

    def later(self, value):
        return self.task.aenqueue(value) if self._is_django else self.task.adelay(value)

    def tomorrow(self, value, **options):
        if self._is_django:
            return self.task.using(run_after=timezone.now() + timedelta(days=1), **options).enqueue(value)
        return self.task.apply_async([value], delay=timedelta(days=1), **options)


class Project:
    def __init__(self, orbit, kind, outbox):
        self.orbit, self.kind = orbit, kind
        self.app = App(Config(outbox=outbox))

    def sender(self, function=receipt, **options):
        declare = task if self.kind == "Django" else self.app.task
        return Sender(self.kind, declare(**options)(function))

    def start(self, body, **options):
        defined["body"] = body
        function = async_workflow if inspect.iscoroutinefunction(body) else workflow
        declared = self.sender(function, takes_context=True, steps=True, **options).task
        self.result = declared.enqueue() if self.kind == "Django" else declared.delay()
        self.run(rounds=1)

    def run(self, rounds=6, seconds=100):
        for _ in range(rounds):
            self.orbit.advance(seconds)
            self.run_pending()

    def run_pending(self):
        self.orbit.advance(0)
        while self.orbit.run_pending(*([] if self.kind == "Django" else [self.app])):
            self.orbit.advance(0)

    @property
    def task(self):
        return next(row for row in self.orbit.list_tasks() if row.handler.endswith("workflow"))

    @property
    def outcome(self):
        return self.task.error.code if self.task.state == "FAILED" else self.task.state

    def cancel(self):
        self.orbit.cancel_task(self.task.task_id, self.task.revision, children=True)


@pytest.fixture(params=["Django-outbox", "Django-direct", "App-outbox", "App-direct"])
def project(request, settings, monkeypatch):
    kind, way = request.param.split("-")
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})
    monkeypatch.setattr(branches, "CATCH_UP_SECONDS", 0.2)
    direct = {"SUBMIT_SECONDS": 1} if way == "direct" else {}
    settings.TASKS = settings_of(CURRENT_TENANT=f"{__name__}.current_tenant", **direct)
    sent.clear()
    with orbit_in_memory() as orbit:
        yield Project(orbit, kind, outbox=way == "outbox")


def failing_once(message="down"):
    errors = [ValueError(message)]

    def function():
        if errors:
            raise errors.pop()

    return function
