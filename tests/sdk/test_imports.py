"""The SDK imports its parts on first use."""

import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import orbit_sdk

PROJECT = """
import sys, django
from django.conf import settings
from django.urls import include, path

settings.configure(
    SECRET_KEY="a secret key that is long enough for Orbit to derive its own keys from",
    ROOT_URLCONF="__main__",
    INSTALLED_APPS=[
        *(f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes")), "orbit_sdk.contrib.django"
    ],
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "unused"}},
    TASKS={"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": {}}}},
)
django.setup()
urlpatterns = [path("orbit/", include("orbit_sdk.contrib.django.urls"))]

import orbit_sdk
from orbit_sdk import Debounce, Done, Fail, RetryPolicy, Schedule
from orbit_sdk.contrib.django import task

@task(retry=3)
def mail(): ...

if sys.argv[1:] == ["check"]:
    django.core.checks.run_checks()
print(*sys.modules)
orbit_sdk.app.TaskFailed
"""


@pytest.mark.parametrize("name", ["orbit_sdk", "orbit_sdk.client", "orbit_sdk.models", "orbit_sdk.worker"])
def test_each_export_can_be_imported(name):
    package = import_module(name)

    assert [export for export in package.__all__ if not hasattr(package, export)] == []
    assert set(package.__all__) <= set(dir(package))


def modules_of_project(*arguments: str) -> set[str]:
    sdk = Path(orbit_sdk.__file__).parents[1]
    return set(subprocess.check_output([sys.executable, "-c", PROJECT, *arguments], cwd=sdk, text=True).split())


def count_of_sdk(modules: set[str]) -> int:
    return sum(name.startswith("orbit_sdk.") for name in modules)


def test_a_web_process_loads_neither_the_worker_nor_the_client():
    loaded = modules_of_project()

    assert loaded.isdisjoint({"orbit_sdk.app", "orbit_sdk.worker.runtime", "orbit_sdk.worker.handling", "websockets"})
    assert loaded.isdisjoint({"orbit_sdk.client.blocking", "httpx2", "msgspec", "multiprocessing"})
    assert count_of_sdk(loaded) <= 160


def test_the_system_checks_load_nothing_that_connects_or_starts_processes():
    loaded = modules_of_project("check")

    assert loaded.isdisjoint({"orbit_sdk.worker.runtime", "orbit_sdk.worker.running.processes", "httpx2", "websockets"})
    assert count_of_sdk(loaded) <= 310


def test_the_command_line_loads_the_worker_only_to_run_it():
    program = "import sys; from orbit_sdk.cli import run_command; run_command(['task', '--help']); print(*sys.modules)"

    loaded = set(subprocess.check_output([sys.executable, "-c", program], text=True).split())

    assert loaded.isdisjoint({"orbit_sdk.app", "orbit_sdk.worker.session", "orbit_sdk.worker.handling", "websockets"})


@pytest.mark.parametrize("name", ["celery.command", "celery.control", "celery.transport", "django.backend", "sentry"])
def test_what_settings_and_the_celery_program_load_needs_no_models(name):
    program = f"import orbit_sdk.contrib.{name}, django.apps; print(django.apps.apps.loading)"

    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["False"]
