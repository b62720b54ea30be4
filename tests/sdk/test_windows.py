"""A project with Django and Celery tasks in a simulation of Windows. `like_windows.py` says what that covers."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import orbit_sdk
from tests.sdk.fake_node import QUEUE, running_node
from tests.support.programs import program_source

SETTINGS = """
import os
BASE_DIR, SECRET_KEY = os.getcwd(), "a key for this test, with more than 32 characters"
INSTALLED_APPS = [f"django.contrib.{name}" for name in ("auth", "contenttypes")]
INSTALLED_APPS += ["orbit_sdk.contrib.django", "orbit_sdk.contrib.celery", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite3"}}
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": {}}}}
"""
TASKS = program_source(__file__, "windows_tasks")
TESTS = program_source(__file__, "windows_tests")
DEVELOPING = program_source(__file__, "windows_developing")
IMPORTING = program_source(__file__, "windows_importing")
WORKING = """
import sys
from orbit_sdk import Worker
worker = Worker(sys.argv[1], "orbit_test_token", queues=[sys.argv[2]])
worker.handler("h")(lambda ctx, payload: worker.drain() or "done")
worker.run()
"""


@pytest.fixture
def run(tmp_path):
    (tmp_path / "shop").mkdir()
    files = {"settings": SETTINGS, "shop/tasks": TASKS, "shop/tests": TESTS}
    files |= {"developing": DEVELOPING, "importing": IMPORTING, "working": WORKING}
    files["shop/__init__"] = "import celery; app = celery.Celery('shop', broker='orbit://')"
    for name, source in files.items():
        (tmp_path / f"{name}.py").write_text(source)
    path = os.pathsep.join([str(tmp_path), str(Path(orbit_sdk.__file__).parents[1])])
    environ = {"PYTHONPATH": path, "DJANGO_SETTINGS_MODULE": "settings", "HOME": str(tmp_path)}

    def run_module(*arguments):
        command = [sys.executable, "-P", Path(__file__).with_name("like_windows.py"), *arguments]
        return subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=100)

    return run_module


def test_every_module_can_be_imported(run):
    done = run("importing")

    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.smoke
def test_a_project_checks_migrates_enqueues_and_revokes(run):
    done = run("developing")

    assert done.stdout.splitlines() == ["2 enqueued", "9 15"], done.stderr
    assert "(orbit_sdk.W021) TASKS['default']: a node does not run on Windows" in done.stderr
    assert " lacks " not in done.stderr
    assert "Unsupported: Orbit does not support revoke() with the signal SIGUSR1 on Windows" in done.stderr


def test_the_tests_of_a_project_run_its_tasks(run):
    done = run("django", "test")

    assert done.returncode == 0, done.stderr
    assert "Ran 1 test" in done.stderr


def test_a_worker_runs_a_task_from_a_server_elsewhere(run):
    with running_node() as node:
        attempt = node.submit("h", None)
        done = run("working", node.url, QUEUE)

        assert done.returncode == 0, done.stderr
        assert node.report_of(attempt).outcome == "SUCCEEDED"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "refusal"),
    [
        ("celery -A shop worker --pool solo", "does not support workers for Celery tasks on Windows"),
        ("django orbit", "does not support workers for Celery tasks on Windows"),
        ("django orbit --processes 2", "--max-memory are not available on Windows"),
        ("django orbit_server migrate", "a node does not run on Windows"),
        ("django orbit_install", "a node does not run on Windows"),
    ],
)
def test_what_cannot_work_is_refused_by_name(run, command, refusal):
    done = run(*command.split())

    assert done.returncode == 2, done.stderr
    assert refusal in done.stderr.splitlines()[-1]
