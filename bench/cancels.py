"""Compares canceling a backlog with running it, in a project that runs `manage.py orbit` on a private PostgreSQL.

`python -m bench.cancels [TASKS]`

The tasks do nothing, and wait in Orbit until the cancel has returned. CPU time includes the caller, the worker, the
server and the database, until every result is stored. Sending is measured separately.
"""

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from bench.compare import servers
from bench.compare.databases import PostgreSQL
from bench.compare.processes import Program, cpu_seconds, find_child, running
from tools.environment import clean_environ
from tools.node import free_port
from tools.steps import ROOT

SLOTS = 4
SECONDS_MAX = 1800
KINDS = ("django", "celery", "celery_with_results")
SETTINGS = """
SECRET_KEY = "a-long-key-that-only-benchmarks-ever-use"
INSTALLED_APPS = ["orbit_sdk.contrib.django", "orbit_sdk.contrib.celery", "django_celery_results", "jobs"]
DATABASE = dict(ENGINE="django.db.backends.postgresql", NAME="cancels", USER="orbit", HOST="127.0.0.1", PORT={port})
DATABASES = dict(default=dict(DATABASE, CONN_MAX_AGE=600))
OPTIONS = dict(NODE=dict(BIND="127.0.0.1:{node_port}"), CELERY_APP="jobs.tasks")
TASKS = dict(default=dict(BACKEND="orbit_sdk.contrib.django.OrbitBackend", OPTIONS=OPTIONS))
"""
TASKS = """
import time
from pathlib import Path
from celery import Celery
from orbit_sdk.contrib.django import task

app = Celery("jobs", broker="orbit://", backend="django-db")
app.conf.task_default_queue = "default"

def work(wait_for=None, touch=None):
    while wait_for and not Path(wait_for).exists():
        time.sleep(0.1)
    if touch:
        Path(touch).touch()

@task
def of_django(*args):
    work(*args)

@task
def mail(seconds):
    time.sleep(seconds)

SEND = {
    "django": of_django.enqueue,
    "celery": app.task(name="ignored", ignore_result=True)(work).delay,
    "celery_with_results": app.task(name="stored")(work).delay,
}
"""
CALLER = """
import time
from datetime import timedelta
import django
from django.core.management import call_command
from django.db import transaction
from django.utils import timezone

django.setup()
from jobs.tasks import SEND, app, mail
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
results, targets = [], []

def migrate():
    call_command("migrate", verbosity=0)

@transaction.atomic
def send(kind, count, *args):
    results[:] = [SEND[kind](*args) for _ in range(count)]

def cancel(kind):
    if kind != "django":
        return app.control.purge()
    cancel_each()

@transaction.atomic
def cancel_each(tag=None):
    for result in results:
        result.cancel()

def cancel_all(tag):
    mail.get_backend().cancel_all(tag=tag)

@transaction.atomic
def send_mailing(tag, count, seconds):
    results[:] = [mail.using(tags=tag).enqueue(seconds) for _ in range(count)]

def prepare_probes(count):
    tomorrow = timezone.now() + timedelta(days=1)
    targets[:] = [mail.using(tags="probe", run_after=tomorrow).enqueue(0) for _ in range(2 * count)]

def probe(kind):
    with transaction.atomic():
        result = mail.using(tags="probe").enqueue(0) if kind == "task" else targets.pop()
        if kind == "cancel":
            result.cancel()
        elif kind == "signal":
            result.signal("go")
    pending = OutboxCommand.objects.filter(reference=result.id)
    if kind == "task":
        pending = OutboxEntry.objects.filter(pk=OutboxEntry.objects.latest("pk").pk, state="PENDING")
    while pending.exists():
        time.sleep(0.005)
"""
UNSENT = "orbit_outbox_outboxentry WHERE state = 'PENDING'"
UNDELIVERED = "orbit_outbox_outboxcommand WHERE state = 'PENDING'"
UNFINISHED = "orbit.orbit_task WHERE finished_at IS NULL"
UNSETTLED = "orbit_celery_delivery WHERE state <> 'REVOKED' OR is_urgent"


class Project:
    def __init__(self, stack: ExitStack) -> None:
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="orbit-cancels-")))
        self.server = stack.enter_context(servers.postgres())
        self.database = stack.enter_context(closing(PostgreSQL(self.server.port, "cancels")))
        self.database.create()
        (self.folder / "jobs").mkdir()
        settings = SETTINGS.format(port=self.server.port, node_port=free_port())
        for name, text in {"__init__": "", "settings": settings, "tasks": TASKS, "caller": CALLER}.items():
            (self.folder / "jobs" / f"{name}.py").write_text(text)
        self.caller = self._start(stack, "bench.compare.programs.client", "jobs.caller", piped=True)
        self.caller.call("migrate")
        self.worker = self._start(stack, "django", "orbit", f"--concurrency={SLOTS}")

    def measure(self, kind: str, tasks: int, *, cancels: bool) -> float:
        """Print the figures of one backlog, and return its CPU seconds."""
        gate, started = self.folder / f"gate-{kind}-{cancels}", self.folder / f"started-{kind}-{cancels}"
        self.caller.call("send", kind, SLOTS, str(gate))
        self.wait_for(UNSENT)
        self.wait_for("orbit.orbit_task WHERE state = 'RUNNING'", rows=SLOTS)
        with self._cpu(f"{kind}, sending"):
            self.caller.call("send", kind, tasks)
            self.wait_for(UNSENT)
        with self._cpu(f"{kind}, {'canceling' if cancels else 'running'}") as seconds:
            if cancels:
                self.caller.call("cancel", kind)
            gate.touch()
            sent_at = time.monotonic()
            self.caller.call("send", kind, 1, None, str(started))
            self.worker.wait_until(started.exists, "the new task", SECONDS_MAX)
            waited = time.monotonic() - sent_at
            for source in (UNDELIVERED, UNFINISHED, UNSETTLED):
                self.wait_for(source)
        print(f"  a new task waited {waited:.1f} s", flush=True)
        return sum(seconds.values())

    def _start(self, stack: ExitStack, *arguments: str, piped: bool = False) -> Program:
        path = os.pathsep.join(map(str, [self.folder, ROOT / "sdk", ROOT]))
        environ = clean_environ(PYTHONPATH=path, DJANGO_SETTINGS_MODULE="jobs.settings")
        # Celery would prefer a developer's own broker in the environment to the settings.
        environ = {name: value for name, value in environ.items() if not name.startswith("CELERY_")}
        log = ROOT / "var" / "cancels.log"
        log.parent.mkdir(exist_ok=True)
        return stack.enter_context(running([sys.executable, "-m", *arguments], log, environ, piped=piped))

    def wait_for(self, source: str, rows: int = 0, *, pause: float = 0.3) -> None:
        def has_rows() -> bool:
            if self.database.number(f"SELECT COUNT(*) FROM (SELECT 1 FROM {source} LIMIT {rows + 1}) found") == rows:
                return True
            time.sleep(pause)  # The database's CPU time is measured.
            return False

        self.worker.wait_until(has_rows, f"{rows} rows in {source}", SECONDS_MAX)

    @contextmanager
    def _cpu(self, label: str) -> Iterator[dict[str, float]]:
        worker = self.worker.process.pid
        pids = {"caller": self.caller.process.pid, "worker": worker, "server": find_child(worker, "orbit_embedded")}
        pids["database"] = self.server.pid
        seconds = {role: cpu_seconds(pid) for role, pid in pids.items()}
        yield seconds
        seconds |= {role: cpu_seconds(pid) - seconds[role] for role, pid in pids.items()}
        seconds["worker"] -= seconds["server"]
        parts = ", ".join(f"{role} {used:.2f}" for role, used in seconds.items())
        print(f"{label}: {sum(seconds.values()):.2f} CPU seconds ({parts})", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tasks", type=int, nargs="?", default=10_000)
    tasks = parser.parse_args().tasks
    if tasks < 1:
        parser.error("tasks must be at least 1")
    with ExitStack() as stack:
        project = Project(stack)
        for kind in KINDS:
            ran, canceled = (project.measure(kind, tasks, cancels=cancels) for cancels in (False, True))
            print(f"{kind}: canceling {tasks:,} tasks took {canceled / ran:.0%} of the CPU time of running them\n")


if __name__ == "__main__":
    main()
