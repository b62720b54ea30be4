"""A process says at startup which private names its libraries lack, and stops only if it cannot work without them."""

import os
import platform
import subprocess
import sys
from importlib import metadata
from multiprocessing import util
from pathlib import Path

import celery
import django
import pytest

import orbit_sdk
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.internals.checking import Names, expect, require
from orbit_sdk.worker.running.system.template import Template

WEB_PROCESS = """
import celery, django
from django.conf import settings
settings.configure(INSTALLED_APPS=["orbit_sdk.contrib.django", "orbit_sdk.contrib.celery"])
app = celery.Celery(broker="orbit://")
django.setup()
print("started")
"""
WORKER_CHECKS = """
from orbit_sdk.contrib.celery.internals import check_worker
from orbit_sdk.worker.internals import asgiref, checking, python
check_worker()
checking.require(asgiref.NAMES + python.FORK_NAMES + python.WORKER_NAMES)
"""
SYSTEM_CHECKS = """
from django.core.management import call_command
call_command("check", tags=["compatibility"])
"""
REMOVALS = """
from celery.app import trace
from django.core.management import BaseCommand
del BaseCommand._called_from_command_line, trace.LOG_RECEIVED, trace.setup_worker_optimizations
"""


def run(program):
    environment = {**os.environ, "PYTHONPATH": str(Path(orbit_sdk.__file__).parents[1])}
    environment.pop("DJANGO_SETTINGS_MODULE", None)
    return subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True)


@pytest.mark.smoke
def test_the_installed_libraries_have_every_name():
    ended = run(WEB_PROCESS + WORKER_CHECKS + SYSTEM_CHECKS)

    assert ended.returncode == 0, ended.stderr
    assert " lacks " not in ended.stderr
    assert "no issues" in ended.stdout


def test_a_web_process_starts_without_the_names_that_stop_a_worker():
    worker = "from orbit_sdk.contrib.celery.worker.controller import Controller; Controller(app)"

    ended = run(REMOVALS + WEB_PROCESS + worker)

    assert ended.stdout == "started\n", ended.stderr
    command = "django.core.management.base.BaseCommand"
    assert f"may fail: django {django.__version__} lacks {command}._called_from_command_line." in ended.stderr
    assert f"may fail: celery {celery.__version__} lacks celery.app.trace.LOG_RECEIVED." in ended.stderr
    needed = "celery.app.trace.setup_worker_optimizations"
    assert f"cannot start: celery {celery.__version__} lacks {needed}." in ended.stderr


def test_check_warns_about_a_celery_that_would_stop_every_worker():
    later = "celery.VERSION, celery.__version__ = (6, 0, 0), '6.0.0'"

    ended = run(REMOVALS + WEB_PROCESS + later + SYSTEM_CHECKS)

    assert ended.returncode == 0, ended.stderr
    warning = "(orbit_celery.W010) Workers may fail: celery"
    assert f"{warning} {celery.__version__} lacks celery.app.trace.setup_worker_optimizations." in ended.stderr
    assert f"{warning} 6.0.0 is outside the supported range" in ended.stderr


def test_check_warns_about_a_celery_below_the_range_of_the_extra():
    requirement = next(text for text in metadata.requires("orbit-sdk") if text.startswith("celery"))
    supported = ",".join(sorted(requirement.partition(";")[0].removeprefix("celery").strip().split(","), reverse=True))
    earlier = "celery.VERSION, celery.__version__ = (5, 6, 9), '5.6.9'"

    ended = run(REMOVALS + WEB_PROCESS + earlier + SYSTEM_CHECKS)

    assert f"celery 5.6.9 is outside the supported range, {supported}." in ended.stderr


def test_no_template_is_forked_if_its_children_could_not_start(monkeypatch):
    monkeypatch.delattr(util, "_run_after_forkers")

    with pytest.raises(ConfigError) as refusal:
        Template()

    assert f"Python {platform.python_version()} lacks multiprocessing.util._run_after_forkers." in str(refusal.value)


def test_only_the_missing_attributes_of_an_instance_are_named():
    with pytest.raises(ConfigError, match=r"lacks weakref\.WeakSet\.one, weakref\.WeakSet\.two\. "):
        require([Names("weakref:WeakSet", ("one", "data", "two"), lambda kind: kind())])


def test_a_missing_module_or_a_changed_constructor_is_only_a_warning(caplog):
    expect([Names("django.moved:Thing", ("name",)), Names("weakref:WeakSet", ("data",), lambda kind: kind(old=1))])

    assert "lacks a usable django.moved.Thing (ModuleNotFoundError" in caplog.text
    assert "lacks a usable weakref.WeakSet (TypeError" in caplog.text


def test_the_core_needs_none_of_the_libraries():
    absent = "import sys; sys.modules.update(django=None, asgiref=None, celery=None)"

    ended = run(f"{absent}; from orbit_sdk import App, Worker, testing")

    assert ended.returncode == 0, ended.stderr
