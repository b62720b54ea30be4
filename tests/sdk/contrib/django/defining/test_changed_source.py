"""A deploy that replaces a decorator's file does not affect a process that has already imported it."""

import runpy
import time
from uuid import UUID

import pytest

from orbit_sdk import App, Config
from orbit_sdk.contrib.django import OrbitBackend, task
from orbit_sdk.contrib.django.relay import Relay
from tests.support.sdk.backend import orbit as orbit

pytestmark = pytest.mark.django_db
SOURCE = """
from functools import wraps

def injecting(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function("session", *args, **kwargs)

    return wrapper
"""
EDITS = {
    "fewer arguments": lambda file: file.write_text(SOURCE.replace('"session", ', "")),
    "more arguments": lambda file: file.write_text(SOURCE.replace('"session"', "1, 2, 3")),
    "moved": lambda file: file.write_text(SOURCE.replace('"session", ', "").replace("injecting", "other") + SOURCE),
    "half written": lambda file: file.write_text(SOURCE.partition("*args")[0]),
    "deleted": lambda file: file.unlink(),
}


def sync(session, account, full=False):
    return account


def sync_typed(session, account: UUID, full=False):
    return account.int


@pytest.fixture
def file(tmp_path):
    return tmp_path / "decorators.py"


@pytest.fixture
def injecting(file):
    file.write_text(SOURCE)
    return runpy.run_path(str(file))["injecting"]


@pytest.fixture
def app():
    return App(Config(outbox=True))


@pytest.fixture(params=["django", "app"])
def define(request, orbit, app, monkeypatch):
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})
    return task if request.param == "django" else app.task


def run(orbit, app, results):
    """The result of each distinct task."""
    Relay(orbit).run_once()
    orbit.run_pending(*([app] if app.tasks else []))
    return list({one.task_id: one.result for one in (orbit.get_task(result.id) for result in results)}.values())


def equal_calls():
    return [([UUID(int=7)], {}), ([UUID(int=7), False], {}), ([], {"account": UUID(int=7)})]


@pytest.mark.parametrize("edit", EDITS)
def test_a_defined_task_keeps_its_types_and_keys(orbit, app, define, file, injecting, edit):
    syncing = define(unique=True)(injecting(sync_typed))
    EDITS[edit](file)

    assert run(orbit, app, syncing.enqueue_many(equal_calls())) == [7]


@pytest.mark.parametrize("edit", EDITS)
def test_a_task_that_is_defined_after_the_change_accepts_a_valid_call(orbit, app, define, file, injecting, edit):
    EDITS[edit](file)

    assert run(orbit, app, define(injecting(sync)).enqueue_many([([7], {})])) == [7]


@pytest.mark.smoke
def test_switching_a_link_to_an_older_release_refuses_no_valid_call(orbit, app, define, tmp_path, monkeypatch):
    for release in ("older", "newer"):
        (tmp_path / release).mkdir()
    EDITS["more arguments"](tmp_path / "older/decorators.py")
    (tmp_path / "newer/decorators.py").write_text(SOURCE)
    current = tmp_path / "current"
    current.symlink_to("newer")
    injecting = runpy.run_path(str(current / "decorators.py"))["injecting"]
    time.sleep(0.05)  # The file system's clock is coarse.
    current.unlink()
    current.symlink_to("older")
    monkeypatch.setattr("orbit_sdk.tasks.parameters._STARTED_AT", current.lstat().st_ctime)

    assert run(orbit, app, define(injecting(sync)).enqueue_many([([7], {})])) == [7]
