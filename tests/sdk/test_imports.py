"""The SDK imports its parts on first use."""

import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import orbit_sdk

WEB_PROCESS = """
import sys, django
from django.conf import settings

settings.configure(
    INSTALLED_APPS=["orbit_sdk.contrib.django"], TASKS={"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend"}}
)
django.setup()

import orbit_sdk
from orbit_sdk import Debounce, Done, Fail, RetryPolicy, Schedule
from orbit_sdk.contrib.django import task

@task(retry=3)
def mail(): ...

print(*sys.modules)
orbit_sdk.app.TaskFailed
"""


@pytest.mark.parametrize("name", ["orbit_sdk", "orbit_sdk.client", "orbit_sdk.models", "orbit_sdk.worker"])
def test_each_export_can_be_imported(name):
    package = import_module(name)

    assert [export for export in package.__all__ if not hasattr(package, export)] == []
    assert set(package.__all__) <= set(dir(package))


def test_a_web_process_does_not_load_the_worker():
    sdk = Path(orbit_sdk.__file__).parents[1]

    loaded = subprocess.check_output([sys.executable, "-c", WEB_PROCESS], cwd=sdk, text=True).split()

    assert {"orbit_sdk.app", "orbit_sdk.worker.runtime", "orbit_sdk.worker.handling", "websockets"}.isdisjoint(loaded)
