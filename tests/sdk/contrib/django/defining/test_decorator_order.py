"""A decorator that cannot work, because of its place or its kind, is reported with the cause."""

import functools
import sys
from contextlib import contextmanager
from types import ModuleType

import pytest

from orbit_sdk import App, ConfigError, Worker
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.checks.project import check_tasks
from orbit_sdk.contrib.django.worker.serving import ProjectService
from orbit_sdk.testing import InMemoryOrbit, run_handler
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


def with_wraps(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def without_wraps(function):
    return lambda *args, **kwargs: function(*args, **kwargs)


@contextmanager
def lock():
    yield


class AsClass:
    def __init__(self, function):
        self.function = function

    def __call__(self):
        return self.function()


ABOVE = ["with_wraps", "without_wraps", "lock()", "AsClass"]
WORKING = [
    "@define\n@with_wraps\ndef nightly(ctx=0, payload=0): ...",
    "@(lambda same: same)\n@define\ndef nightly(ctx=0, payload=0): ...",
    "def nightly(ctx=0, payload=0): ...\ndefine(nightly)",
    "def nightly(ctx=0, payload=0): ...\nlater = define(with_wraps(nightly))",
    "@define\ndef nightly(ctx=0, payload=0): ...\ndef nightly(): ...",
]


@pytest.fixture(params=["django", "app", "app in django", "handler"])
def problem_of(request, settings, monkeypatch):
    """Returns a function that runs a module, and returns the reason why its worker would not start."""
    settings.TASKS = settings_of()
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    orbit = InMemoryOrbit(queues=["default"])
    app, worker = App(client=orbit), Worker.from_credentials(orbit.credentials, queues=["default"])
    defines = {"django": task(schedule="@daily"), "handler": worker.handler("nightly")}
    module = ModuleType("jobs")
    monkeypatch.setitem(sys.modules, "jobs", module)
    vars(module).update(globals(), __name__="jobs", app=app)
    module.define = defines.get(request.param) or app.task(schedule="@daily")

    def problem_of(source):
        exec(f"@task\ndef other(): ...\n{source}", vars(module))  # noqa: S102
        if request.param in ("django", "app in django"):
            problems = [message.msg for message in check_tasks(None) if message.id == "orbit_sdk.W010"]
            if problems:
                with pytest.raises(ConfigError, match="decorator"):
                    ProjectService("default", print)
            return "".join(problems)
        try:
            app.worker() if request.param == "app" else worker._profile()
        except ConfigError as error:
            return str(error)
        return ""

    yield problem_of
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


@pytest.mark.parametrize("decorator", ABOVE)
def test_a_worker_refuses_a_decorator_that_it_would_skip(problem_of, decorator):
    problem = problem_of(f"@{decorator}\n@define\ndef nightly(ctx=0, payload=0): ...")

    assert "jobs.nightly" in problem and "Move that decorator below" in problem


@pytest.mark.parametrize("source", WORKING)
def test_other_arrangements_are_accepted(problem_of, source):
    assert problem_of(source) == ""


@with_wraps
async def fetch(ctx=None, payload=None): ...


@with_wraps
async def fetch_page(): ...


async def forgets_await():
    return fetch()


def in_a_step(context):
    context.step("fetch", fetch)


@pytest.mark.parametrize(
    ("function", "options"),
    [
        (fetch_page, {}),
        (fetch_page, {"atomic": True}),
        (forgets_await, {}),
        (in_a_step, {"steps": True, "takes_context": True}),
    ],
)
def test_a_coroutine_as_a_result_names_the_cause(either_kind, function, options):
    error = either_kind.error_of(either_kind.send(either_kind.define(**options)(function)))

    assert error.code == "INVALID_RESULT"
    assert "never awaited" in error.message and "wrapper `async def`" in error.message


def test_a_handlers_coroutine_names_the_cause():
    assert "wrapper `async def`" in run_handler(fetch, None).error.message
