"""Runs the examples of the guides to fairness keys and debounce."""

import shlex
from pathlib import Path

import pytest

from tests.sdk.shell import ORBIT, Shell
from tests.support.doc_examples import blocks
from tests.support.fixtures import RunningOrbit

PROJECT = """
import os, sys, django
from django.conf import settings
from django.core.management import call_command

sys.path.insert(0, os.getcwd())
settings.configure(
    INSTALLED_APPS=["orbit_sdk.contrib.django", "shop"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    TASKS={"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "QUEUES": ["default", "imports"]}},
)
django.setup()
call_command("migrate", verbosity=0)
"""
RUN_CALLS = """
from orbit_sdk.testing import orbit_in_memory

with orbit_in_memory() as orbit:
    import calls
    orbit.run_pending()
    orbit.advance(5)
    orbit.run_pending()
"""


def run_in_project(folder: Path, page: str, program: str) -> str:
    """What the program prints in a Django project that has the page's tasks, and its calls as the module `calls`."""
    tasks, calls, *_ = blocks(page, "python")
    shell = Shell(folder, "", "")
    (folder / "shop").mkdir()
    shell.write("shop/tasks.py", tasks)
    shell.write("calls.py", calls)
    return shell.python(shell.write("program.py", PROJECT + program))


@pytest.mark.parametrize("page", ["guides/fairness.md", "guides/debounce.md"])
def test_the_first_example_prints_what_the_page_shows(tmp_path: Path, page: str) -> None:
    assert [run_in_project(tmp_path, page, RUN_CALLS)] == blocks(page, "text")


def test_the_test_in_the_debounce_guide_passes(tmp_path: Path) -> None:
    page = "guides/debounce.md"
    assert run_in_project(tmp_path, page, blocks(page, "python")[3]) == "product 1: Green tea\n"


def test_the_shortest_wait_runs_a_task_now_and_replaces_the_waiting_one(tmp_path: Path) -> None:
    page = "guides/debounce.md"
    (tmp_path / "now.py").write_text(blocks(page, "python")[2])
    program = RUN_CALLS.replace("import calls", "import now").replace(
        "orbit.advance(5)", "orbit.advance(0.01); orbit.run_pending(); print('later'); orbit.advance(60)"
    )

    assert run_in_project(tmp_path, page, program) == "product 1: Black tea\nlater\n"


def test_the_settings_and_commands_of_the_fairness_guide_work(orbit_server: RunningOrbit, tmp_path: Path) -> None:
    shell = Shell.in_new_namespace(tmp_path, orbit_server, "work")
    page = "guides/fairness.md"

    limits, pausing = (
        [shlex.split(line)[1:] for line in block.splitlines() if line.startswith("orbit ")]
        for block in blocks(page, "sh")
    )
    shell.python(*ORBIT, "queue", "create", "imports")  # as in a Django project, the credentials file does not list it

    assert shell.python(shell.write("limits.py", blocks(page, "python")[2])) == "customer:42 3 0 0 None\n"
    listed, *_ = [shell.python(*ORBIT, *command) for command in pausing + limits]

    assert "customer:42\tno\t3\t6\t100/1m (queue)" in listed
    assert shell.python(*ORBIT, "queue", "keys", "imports") == listed
