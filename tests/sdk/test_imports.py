"""The SDK imports its parts on first use."""

import ast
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
def test_each_export_is_the_one_that_type_checkers_see(name):
    package = import_module(name)
    imports = [node for node in ast.walk(ast.parse(Path(package.__file__).read_text())) if type(node) is ast.ImportFrom]
    declared = {
        alias.asname or alias.name: getattr(import_module(node.module), alias.name)
        for node in imports
        for alias in node.names
    }

    assert [export for export in package.__all__ if getattr(package, export) is not declared[export]] == []
    assert set(package.__all__) <= set(dir(package))
    assert not hasattr(package, "misspelled")


def test_a_web_process_does_not_load_the_worker():
    sdk = Path(orbit_sdk.__file__).parents[1]

    loaded = subprocess.check_output([sys.executable, "-c", WEB_PROCESS], cwd=sdk, text=True).split()

    assert {"orbit_sdk.app", "orbit_sdk.worker.runtime", "orbit_sdk.worker.handling", "websockets"}.isdisjoint(loaded)
