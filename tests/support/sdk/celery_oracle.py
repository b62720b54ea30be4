"""Runs the scenarios of `celery_scenarios` with one command line, on Redis or on Orbit."""

import ast
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.support.mariadb import find_program
from tests.support.ports import free_port
from tests.support.sdk.celery_project import celery_project
from tests.support.sdk.node_project import SECONDS, Project
from tests.support.waiting import eventually

SOURCES = Path(__file__).with_name("celery_scenarios")
TASKS = "from jobs import calls, canvas, differences, driver, journal, work"
SETTINGS = """
INSTALLED_APPS += ["django_celery_beat", "djcelery_email"]
if "sqlite" in DATABASES["default"]["ENGINE"] and os.environ.get("WORKER") == "celery":
    DATABASES["default"]["OPTIONS"]["transaction_mode"] = "IMMEDIATE"  # Its chords would fail on a locked database.
EMAIL_BACKEND = "djcelery_email.backends.CeleryEmailBackend"
EMAIL_FILE_PATH = os.environ.get("JOURNAL", ".") + "/mail"
CELERY_EMAIL_BACKEND = "django.core.mail.backends.filebased.EmailBackend"
CELERY_ACCEPT_CONTENT = ["json", "pickle", "text/x-reversed"]
CELERY_RESULT_EXTENDED = True
CELERY_BROKER_TRANSPORT_OPTIONS = {"queue_order_strategy": "round_robin"}  # Redis's default
CELERY_TASK_QUEUES = {"celery": {}, "other": {"routing_key": "other"}}
"""
COMMAND = ("-m", "celery", "-A", "jobs", "worker", "--without-mingle", "--without-gossip")
NEED_CHILDREN = ("soft_time_limit", "revoke_and_terminate")


def _scenarios_in(module: str) -> list[str]:
    """Importing the module would add its tasks and receivers to the process of the tests."""
    body = ast.parse((SOURCES / f"{module}.py").read_text()).body
    return [node.name for node in body if isinstance(node, ast.FunctionDef) and node.decorator_list]


CALLS, CANVAS, DIFFERENCES = map(_scenarios_in, ("calls", "canvas", "differences"))


def scenario_project(folder: Path, stack: ExitStack) -> Project:
    project = celery_project(folder, stack, tasks="", settings=SETTINGS)
    shutil.copytree(SOURCES, folder / "jobs", dirs_exist_ok=True, ignore=shutil.ignore_patterns("__*"))
    (folder / "jobs/tasks.py").write_text(TASKS)
    return project


@contextmanager
def private_redis(folder: Path) -> Iterator[str]:
    """Yield the URL of a new server."""
    program, port, log = find_program("redis-server"), free_port(), folder / "redis.log"
    assert program is not None, "Redis is not installed. `make test` installs it."
    command = [program, "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with log.open("wb") as file, subprocess.Popen(command, cwd=folder, stdout=file) as server:
        try:
            eventually(lambda: "Ready to accept" in log.read_text(), describe=log.read_text)
            yield f"redis://127.0.0.1:{port}"
        finally:
            server.kill()


class Deployment:
    """A web process and a worker with the same environment. `worker` is `celery` or `orbit`."""

    def __init__(self, project: Project, worker: str, label: str, **environ: str) -> None:
        self._project = project
        self._folder = project.folder / f"{worker}-{label}"
        self._folder.mkdir()
        (self._folder / "journal").touch()
        # Celery refuses to accept pickle as root without C_FORCE_ROOT.
        self._environ = {"WORKER": worker, "JOURNAL": str(self._folder), "C_FORCE_ROOT": "1", **environ}
        self._web = project.web(**self._environ)

    def evaluate(self, expression: str):
        value = self._web(expression)
        assert not (isinstance(value, dict) and "raised" in value), value
        return value

    def outcome(self, task_id: str):
        return self.evaluate(f"driver.outcome(driver.done(work.add.AsyncResult({task_id!r})))")

    @contextmanager
    def working(self, concurrency: int = 1, command=COMMAND, **environ: str) -> Iterator[None]:
        """The worker stops gracefully, so every hook has run after the block."""
        log, journal = self._folder / "worker.log", self._folder / "journal"
        earlier = len(journal.read_text())
        with log.open("ab") as file:
            options = {"environ": self._environ | environ, "stdout": file, "stderr": file, "start_new_session": True}
            worker = self._project.popen(*command, f"--concurrency={concurrency}", **options)
        try:
            eventually(lambda: "worker_ready" in journal.read_text()[earlier:] or worker.poll(), SECONDS)
            assert worker.poll() is None, log.read_text()
            yield
            worker.terminate()
            assert worker.wait(SECONDS) == 0, log.read_text()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)
