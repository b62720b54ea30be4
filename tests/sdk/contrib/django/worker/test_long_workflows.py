"""Step retries, repeated waits and typed steps have the same outcomes with a real worker and in memory."""

import importlib
import sys

import pytest

from orbit_sdk import App, ConfigError
from orbit_sdk.contrib.django import compat, task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.worker.other_backends import patch_test_backends
from orbit_sdk.testing import orbit_in_memory
from tests.sdk.shell import Shell
from tests.support.sdk.django_project import Project
from tests.support.server import ROOT

MODULE = "tests.support.sdk.long_workflows"
ORBIT = "orbit_sdk.contrib.django.OrbitBackend"
OUTCOMES = {
    "three_flaky_steps": [2, 2, 2],
    "snoozes": 4,
    "polls": True,
    "gives_up": "KeyError",
    "is_not_retried": "ValueError",
    "backs_off": 2,
    "reminds": ["late", "ada", ["rejected", "bob"]],
    "returns_values": [[1], [2]],
    "is_reconciled": True,
    "lacks_annotation": "INVALID_RESULT",
}
ARGUMENTS = dict.fromkeys(OUTCOMES, ()) | {"backs_off": ("correct horse",)}


def check_outcomes(client, module, folder, wait):
    def find(name):
        return client.get_task(next(client.list_tasks(handler=f"{module}.{name}")).task_id)

    wait(lambda: (folder / "reminded").exists() and find("backs_off").error)
    for name, payload in (("rejected", "bob"), ("approved", "ada")):
        client.signal_task(name, find("reminds").task_id, name, payload)
    retrying = find("backs_off")
    assert "correct horse" not in retrying.error.message
    client.run_task_now(retrying.task_id, retrying.revision)
    wait(lambda: all(find(name).state in ("SUCCEEDED", "FAILED") for name in OUTCOMES))

    ended = {name: find(name) for name in OUTCOMES}
    assert {name: one.result or one.error.code for name, one in ended.items()} == OUTCOMES, ended
    assert "Annotate it as `-> datetime`" in ended["lacks_annotation"].error.message


@pytest.mark.slow
@pytest.mark.processes
def test_with_a_real_worker(orbit_server, tmp_path):
    Shell.in_new_namespace(tmp_path, orbit_server, "default")
    project = Project(tmp_path, orbit_server.url)
    (tmp_path / "shop/tasks.py").write_text((ROOT / "tests/support/sdk/long_workflows.py").read_text())
    project.manage("migrate", "--verbosity", "0")
    project.run(
        "from shop import tasks; " + "; ".join(f"tasks.{name}.enqueue{args}" for name, args in ARGUMENTS.items())
    )

    with project.client, project.worker():
        check_outcomes(project.client, "shop.tasks", tmp_path, project.wait)
    assert "correct horse" not in project.log()


@pytest.fixture
def tasks(db, settings, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    settings.TASKS = {"default": {"BACKEND": ORBIT, "QUEUES": []}}
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    yield importlib.import_module(MODULE)
    del sys.modules[MODULE]
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


@pytest.mark.smoke
def test_in_memory(tasks, tmp_path):
    def wait(condition):
        for _ in range(6):
            orbit.advance(60)
            orbit.run_pending()
        assert condition()

    with orbit_in_memory() as orbit:
        for name, args in ARGUMENTS.items():
            getattr(tasks, name).enqueue(*args)
        check_outcomes(orbit, MODULE, tmp_path, wait)


def test_the_immediate_backend_converts_values_and_retries_nothing(tasks, settings):
    patch_test_backends()
    settings.TASKS = {"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}}

    assert tasks.returns_values.enqueue().return_value == OUTCOMES["returns_values"]
    assert tasks.three_flaky_steps.enqueue().errors[-1].exception_class is OSError


def test_step_retry_applies_only_to_tasks_with_steps(tasks, settings):
    settings.TASKS = {"default": {"BACKEND": ORBIT, "OPTIONS": {"DEFAULTS": {"step_retry": 4}}}}

    assert (options_of(tasks.reminds).step_retry.max_attempts, options_of(tasks.echo).step_retry) == (4, None)
    with pytest.raises(compat.InvalidTaskError, match="step_retry needs steps=True"):
        task(step_retry=2)(tasks.now)
    with pytest.raises(ConfigError, match="step_retry needs steps=True"):
        App().task(step_retry=2)(tasks.now)
