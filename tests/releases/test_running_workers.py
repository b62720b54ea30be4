"""A released worker keeps working between `pip install --upgrade` and its restart.

Its spawned children have the new code, so each side must find the names in the other's pickles. A module that it
imports late is new too, and must work with the old modules that are already loaded.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.releases.archive import ROOT
from tests.releases.deployment import LATEST, Installation, checkout_of, project_with_server, releases_since
from tests.support.databases import private_database
from tests.support.sdk.node_project import nodes_of

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]

ORBIT = ("-m", "django", "orbit", "--concurrency=2")
CELERY = ("-m", "celery", "--app=studio", "worker", "--concurrency=2")
CHECKS = ("check_imports", "check_django_tasks")
SETUPS = {  # the command, how Celery's children start, and the phases after the upgrade
    "django": (ORBIT, "", CHECKS),
    "supervised": ((*ORBIT, "--max-tasks=2"), "", ("check_django_tasks",)),
    "celery-forked": (ORBIT, "fork", (*CHECKS, "check_celery_tasks")),
    "celery-spawned": (CELERY, "spawn", (*CHECKS, "check_celery_tasks")),
}


def _case(release: str, setup: str) -> object:
    """CI runs `celery-forked`, which has every check, on each release, and `celery-spawned` on the latest."""
    if setup == "celery-forked":
        return pytest.param(release, setup)
    if release != LATEST:
        return pytest.param(release, setup, marks=pytest.mark.old_release)
    return pytest.param(release, setup, marks=() if setup == "celery-spawned" else pytest.mark.beyond_ci)


CASES = [_case(release, setup) for release in releases_since("1.7.0") for setup in SETUPS]


@pytest.mark.parametrize(("release", "setup"), CASES)
@pytest.mark.database
@pytest.mark.postgresql_only("the README's setup keeps Orbit's tables in a schema of the project's database")
def test_a_released_worker_runs_tasks_after_its_files_were_replaced(release: str, setup: str, tmp_path: Path) -> None:
    command, start_method, checks = SETUPS[setup]
    installed = Installation(checkout_of(release), tmp_path).folder  # The phase `upgrade` replaces it.
    with private_database("studio") as url:
        programs = project_with_server("studio", installed, url, tmp_path)
        programs.environ["STUDIO_START_METHOD"] = start_method
        programs.run("-m", "django", "migrate", "--run-syncdb", "--verbosity=0")

        with programs.running(*command) as worker:
            programs.run("-m", "studio.phases", "check_service", "upgrade", *checks)
            if setup == "django":  # The old command must also be able to start the new server.
                [node] = nodes_of(worker.pid)
                os.kill(node, signal.SIGKILL)
                programs.run("-m", "studio.phases", "check_service")

        assert worker.returncode == 0


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a reaper")
@pytest.mark.parametrize("release", releases_since("1.7.0"))
def test_a_released_worker_can_restart_its_reaper(release: str) -> None:
    [starter] = checkout_of(release).glob("sdk/**/orphans.py")
    reaper = ROOT / starter.relative_to(checkout_of(release)).with_name("reaper.py")
    mark = str(2**60)
    marked = ["prlimit", f"--rss={mark}", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(marked, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as orphan:
        assert orphan.stdout is not None
        orphan.stdout.readline()

        command = [sys.executable, "-I", "-S", str(reaper), str(os.getpid()), str(orphan.pid), mark]
        subprocess.run(command, stdin=subprocess.DEVNULL, check=True)

    assert orphan.returncode == -signal.SIGKILL
