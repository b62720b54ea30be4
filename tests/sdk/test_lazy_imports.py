"""A program that uses `lazy import` behaves like one that does not. Each test needs a new process."""

import os
import subprocess
import sys
from contextlib import ExitStack
from textwrap import dedent

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.sdk.node_project import SECONDS, project_on
from tests.support.server import ROOT
from tests.support.waiting import eventually

RECONCILE = """
    from orbit_sdk.worker.workflows.step_options import recorded_call
    print(recorded_call({"function": "bank.api:find", "args": [], "kwargs": {}})())
"""
APP = """
    from orbit_sdk import App
    app = App()
"""
APP_TASKS = """
    from main import app

    @app.task(name="nightly")
    def nightly(): ...
"""
NAMES_OF_HANDLERS = """
    import main
    from orbit_sdk.testing import orbit_in_memory
    with orbit_in_memory():
        handlers = main.app.worker().handlers
        print([task.name for task in main.app.tasks.values() if handlers.get(task.name, task.version)] == ["nightly"])
"""


def write(folder, files):
    for name, code in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(dedent(code))


@pytest.fixture
def run(tmp_path):
    def run(program, files=frozendict()):
        write(tmp_path, {**files, "program.py": program})
        environ = os.environ | {"PYTHONPATH": str(ROOT / "sdk")}
        command = [sys.executable, "program.py"]
        done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    return run


@pytest.mark.parametrize("statement", ["import bank", "import bank.api", "from bank.api import find"])
def test_a_fresh_worker_finds_a_reconcile_function_in_a_lazily_imported_package(run, statement):
    api = "from orbit_sdk import Done\ndef find(): return Done('paid').result"

    assert run(f"    lazy {statement}{RECONCILE}", {"bank/__init__.py": "", "bank/api.py": api}) == "paid\n"


def test_the_module_of_a_reconcile_function_may_import_done_lazily(run):
    api = "lazy from orbit_sdk import Done\ndef find(): return ask().result\ndef ask(): return Done('paid')"

    assert run(f"    import bank{RECONCILE}", {"bank/__init__.py": "", "bank/api.py": api}) == "paid\n"


@pytest.mark.parametrize(
    "statement", ["import structlog; get = lambda: structlog.get_logger()", "from structlog import get_logger as get"]
)
def test_structlog_is_masked_if_a_sensitive_task_is_the_first_to_use_it(run, statement):
    output = run(f"""
        lazy {statement}
        from orbit_sdk.worker.reporting.masking.scopes import masking
        with masking(["hunter2"], when=True):
            get().info("logging in", password="hunter2")
    """)

    assert "logging in" in output
    assert "hunter2" not in output


def test_the_worker_of_an_app_has_the_tasks_that_are_imported_lazily(run):
    files = {"main.py": APP + "    lazy from reports import nightly", "reports.py": APP_TASKS}

    assert run(NAMES_OF_HANDLERS, files) == "True\n"


@pytest.mark.parametrize(("source", "kind"), [(".", "module"), (".nightly", "AppTask")])
def test_a_package_keeps_the_name_that_it_imports_lazily_from_its_own_module(run, source, kind):
    files = {
        "main.py": APP + "    import reports",
        "reports/__init__.py": f"lazy from {source} import nightly",
        "reports/nightly.py": APP_TASKS,
    }

    assert run(NAMES_OF_HANDLERS + "    print(type(main.reports.nightly).__name__)", files) == f"True\n{kind}\n"


def test_libraries_stay_unloaded_and_a_broken_module_is_reported(run):
    statements = "    lazy import sentry_sdk, tomllib, not_installed, reports\n    lazy from broken import a, b"
    files = {"main.py": APP + statements, "reports.py": APP_TASKS, "broken.py": "raise OSError('no GPU')"}

    output = run(NAMES_OF_HANDLERS + "    import sys; print({'sentry_sdk', 'tomllib'} & set(sys.modules))", files)

    assert output.startswith("True\nset()\n")
    assert output.count("OSError: no GPU") == 1
    assert "not_installed" not in output


@pytest.mark.slow
@pytest.mark.database
def test_a_django_worker_schedules_the_tasks_and_apps_that_are_imported_lazily(
    tmp_path, django_db_setup, django_db_blocker
):
    scheduled = """
        from datetime import timedelta
        from pathlib import Path
        from orbit_sdk import App, Config
        from orbit_sdk.contrib.django import task
        Path(f"{{__name__}}.loaded").touch()
        {}(schedule=timedelta(seconds=1))
        def tick():
            Path(f"{{__name__}}.ran").touch()
    """
    files = {
        "jobs/tasks.py": "lazy from jobs.a import tick\nlazy import jobs.b\nlazy from reports import app as other",
        "jobs/a.py": scheduled.format("@task"),
        "jobs/b.py": "lazy from jobs import c",
        "jobs/c.py": scheduled.format("@task"),
        "reports.py": scheduled.format("app = App(Config(outbox=True))\n        @app.task"),
    }
    with private_database("lazy") as url, ExitStack() as stack:
        with django_db_blocker.unblock():
            copy_schema(url)
        project = project_on(url, tmp_path, stack)
        write(tmp_path, files)
        project.manage("migrate")
        project.manage("check")
        assert list(tmp_path.glob("*.loaded")) == []

        instance = project.start("orbit")
        stack.callback(instance.process.wait, SECONDS)
        stack.callback(instance.process.terminate)
        instance.wait_until_ready()

        expected = {"jobs.a", "jobs.c", "reports"}
        eventually(lambda: {path.stem for path in tmp_path.glob("*.ran")} == expected, 30, describe=instance.output)
