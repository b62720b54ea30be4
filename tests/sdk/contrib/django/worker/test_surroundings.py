"""`manage.py orbit` with its own node: blocked observers, spans, zombies and what tasks leave running."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.node_project import TASKS, Project, command_of
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.database,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="it needs a subreaper"),
]
SECONDS = 90
# A subreaper adopts orphans as PID 1 does.
AS_SUBREAPER = """
import ctypes, os, sys
assert ctypes.CDLL(None).prctl(36, 1, 0, 0, 0) == 0
os.execv(sys.executable, [sys.executable, "manage.py", *sys.argv[1:]])
"""
MORE_TASKS = program_source(__file__, "surroundings_more_tasks")


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with private_database("surroundings") as url, ExitStack() as stack:
        copy_schema(url)
        project = Project(tmp_path, url, stack)
        (tmp_path / "jobs/tasks.py").write_text(TASKS + MORE_TASKS)
        project.manage("migrate")
        yield project


@pytest.mark.parametrize("flags", [(), ("--processes", "1")])
def test_tasks_are_reported_and_leave_nothing_behind(project: Project, flags: tuple[str, ...]) -> None:
    log = project.folder / "log"
    with log.open("w") as file:
        command = project.popen("-c", AS_SUBREAPER, "orbit", "--drain-timeout", "1", *flags, stdout=file, stderr=file)
    web, tasks = project.web(), "sys.modules['jobs.tasks']"
    eventually(lambda: "orbit: worker" in log.read_text(), SECONDS, describe=log.read_text)

    def ended(call: str, member: str = "return_value") -> object:
        return web(f"{tasks}.{call}.wait({SECONDS}).{member}")

    def observed(observer: str) -> object:
        """For each kind of task, its status and whether the receiver had ended by then."""
        results = ", ".join(f"{tasks}.{name}.enqueue({observer!r})" for name in ("has_span", "fails", "succeeds"))
        has_ended = f"{tasks}.Path('observed_' + one.id).exists()"
        return web(f"[[one.wait({SECONDS}).status, {has_ended}] for one in ({results})]")

    def wait_for_states(table: str, state: str, count: int) -> None:
        query = f"SELECT COUNT(*) FROM {table} WHERE state = '{state}'"
        eventually(lambda: project.rows(query) == [(count,)], SECONDS, describe=log.read_text)

    if not flags:
        assert ended("has_span.enqueue('die')") is True
        assert observed("slow") == [["SUCCESSFUL", True], ["FAILED", True], ["SUCCESSFUL", True]]
        assert observed("block") == [["SUCCESSFUL", False], ["FAILED", False], ["SUCCESSFUL", False]]
        web(f"len({tasks}.blocks_the_loop.enqueue_many([((), {{}})] * 2))")
        wait_for_states("orbit_attempt", "WAITING", 1)
        assert ended("double.enqueue(1)") == 2
        (project.folder / "release").touch()
        wait_for_states("orbit_task", "SUCCEEDED", 8)
    assert ended("leaves_an_orphan.enqueue()") == 3
    ended("waits_for_a_program.enqueue(0)")  # starts the process, which could take longer than the timeout
    assert ended("waits_for_a_program.using(timeout=3).enqueue(300)", "status") != "SUCCESSFUL"
    program = Path("/proc", (project.folder / "program_300").read_text().strip())
    eventually(lambda: not program.exists(), SECONDS, describe=log.read_text)  # A zombie would still be listed.
    left_process = ended("leaves_work.enqueue()")
    command.terminate()

    assert command.wait(SECONDS) == 0, log.read_text()
    eventually(lambda: command_of(left_process) == "", SECONDS)
    assert (project.folder / "exit function").exists()
