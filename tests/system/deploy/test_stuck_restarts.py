"""A command that restarts for a hung task neither interrupts healthy tasks nor keeps new ones waiting."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from uuid import uuid4

import pytest

from tests.support.programs import program_source
from tests.support.sdk.celery_project import celery_project
from tests.support.sdk.node_project import SECONDS, Project, children_of, command_of
from tests.support.server import free_port
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database]
TASKS = program_source(__file__, "stuck_restarts_tasks")
CELERY = ["-m", "celery", "-A", "jobs", "worker", "--pool", "threads", "-c", "3", "--pidfile", "worker.pid"]


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with ExitStack() as stack:
        yield celery_project(tmp_path, stack, tasks=TASKS, database="stuck")


def start(project: Project, command: str) -> subprocess.Popen[bytes]:
    manage = ["manage.py", "orbit", "--concurrency", "3", "--health-addr", f"127.0.0.1:{free_port()}"]
    return project.popen(*(CELERY if command == "celery worker" else manage))


@pytest.mark.parametrize("command", ["manage.py orbit", "celery worker"])
def test_a_stand_in_takes_new_tasks_while_the_healthy_ones_finish(project: Project, command: str) -> None:
    worker, web = start(project, command), project.web()
    first = web("upload.enqueue('first').id")
    assert project.runner_of("first") == worker.pid
    hung = web("hang.enqueue().id")
    project.runner_of("never")

    wait_for_stand_in(worker.pid)
    second = web("upload.enqueue('second').id")
    stand_in = project.runner_of("second")
    assert stand_in != worker.pid

    (project.folder / "first").touch()
    eventually(lambda: web(f"hang.get_result({hung!r}).metadata['orbit_state']") == "UNKNOWN", SECONDS)
    eventually(lambda: runner_of_new_task(project, web) == worker.pid, SECONDS)
    (project.folder / "second").touch()

    eventually(lambda: not command_of(stand_in), SECONDS)
    assert [web(f"state_of({result_id!r})") for result_id in (first, second)] == ["SUCCEEDED"] * 2
    worker.terminate()
    assert worker.wait(SECONDS) == 0


def test_a_stop_drains_the_stand_in_too(project: Project, capfd: pytest.CaptureFixture[str]) -> None:
    worker, web = start(project, "manage.py orbit"), project.web()
    web("upload.enqueue('first').id, hang.enqueue().id")
    wait_for_stand_in(worker.pid)
    second = web("upload.enqueue('second').id")
    stand_in = project.runner_of("second")

    worker.terminate()
    for name in ("first", "second"):
        (project.folder / name).touch()

    worker.wait(SECONDS)
    assert not command_of(stand_in)
    assert "could not be reported" not in capfd.readouterr().err
    start(project, "manage.py orbit")
    eventually(lambda: web(f"state_of({second!r})") == "SUCCEEDED", SECONDS)


def wait_for_stand_in(worker: int) -> None:
    eventually(lambda: any(b"_ORBIT_RESTARTS" in environ_of(child) for child in children_of(worker)), SECONDS)


def environ_of(pid: int) -> bytes:
    with suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # It has exited.
        return Path(f"/proc/{pid}/environ").read_bytes()
    return b""


def runner_of_new_task(project: Project, web: Callable[[str], object]) -> int:
    name = uuid4().hex
    (project.folder / name).touch()
    web(f"upload.enqueue({name!r}).id")
    return project.runner_of(name)
