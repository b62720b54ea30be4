"""Runs the Celery project in `depot` during the fault run: its web process, workers, operator and faults."""

import json
import os
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.server import bootstrap
from tests.support.waiting import eventually
from tests.system.faults.acts import Act, freeze
from tests.system.faults.audit_celery import Evidence, read_evidence
from tests.system.faults.auditor import History
from tests.system.faults.database_servers import DatabaseServer
from tests.system.faults.projects import WEB, WORKER, Project
from tests.system.faults.stage import Stage, Tls

NAME = "depot"  # of the project's database and of its application
WEB_NAME, WORKERS = "depot-web", "depot-workers"
COPIES = "depot-worker-0", "depot-worker-1", "depot-worker-2"  # They share the history WORKERS.
CHILDREN = 2  # of each copy, so that one is often idle
CALM_SECONDS = 4.0  # before each fault, so that most attempts end without one
RUN_SECONDS = 0.45  # from the start of a function until Orbit gets its report
FROZEN_SECONDS = 5.0, 10.0  # mostly longer than a lease
KILLS = BUSY_KILLED, IDLE_KILLED, TEMPLATE_KILLED = (
    "Celery child process killed in a task",
    "Celery child process killed while idle",
    "Celery template process killed",
)


class Run(NamedTuple):
    """Where a task's function runs: the name of the copy, and two of its process IDs."""

    copy: str
    template: int
    child: int


class Depot(Project):
    def __init__(self, server: DatabaseServer, stage: Stage, tls: Tls) -> None:
        super().__init__(NAME, bootstrap(server.url, application=NAME, namespace="one"), server, stage.folder, tls)
        self._stage = stage
        self._decisions = History(self._history("depot-operator"))
        self._kills = History(self._history("depot-faults"))
        self._operators_dice = random.Random(f"{stage.seed} {NAME} operator")
        self._reservations = {name: threading.Lock() for name in COPIES}

    def start(self) -> None:
        urls = self._stage.urls
        self._history(WORKERS).touch()
        self._add(WEB_NAME, WEB, urls[0], "tests.system.faults.depot.web")
        command = "celery", "-A", "tests.system.faults.depot", "worker", f"--concurrency={CHILDREN}"
        for number, name in enumerate(COPIES):
            self._add(name, WORKER, urls[number % len(urls)], *command, f"--hostname={name}@%h")

    def await_copies(self) -> None:
        """Waits until no copy is still starting, because it would not handle SIGTERM yet."""

        def starting() -> set[int]:
            ready = {one["pid"] for one in History.read([self._history(WORKERS)]) if one["event"] == "copy ready"}
            return {self.processes[name].pid for name in COPIES if self.processes[name].poll() is None} - ready

        eventually(lambda: not starting(), self._stage.patience, describe=starting)

    @contextmanager
    def reserved(self, pid: int | None) -> Iterator[str | None]:
        """Keeps other faults away from the copy `pid`. Yields its name, or None if it is gone or has a fault."""
        name = next((name for name in COPIES if self.processes[name].pid == pid), None)
        if name is None or not self._reservations[name].acquire(blocking=False):
            yield None
            return
        try:
            yield name if self.processes[name].pid == pid else None
        finally:
            self._reservations[name].release()

    def close(self) -> None:
        self._decisions.close()
        self._kills.close()
        super().close()

    def evidence(self) -> Evidence:
        with self._stage.database() as orbit, self.database() as project:
            return read_evidence(orbit, project, History.read(self._folder.glob(f"{NAME}-*.history")))

    def decide(self, task: dict[str, Any]) -> dict[str, Any] | None:
        """The operator guesses, so a decision may contradict the attempt. None leaves the synchronizer more time."""
        decision = self._operators_dice.choice(["RETRY", "RETRY", "SUCCEEDED", "FAILED", None, None, None])
        if decision is None:
            return None
        about = {name: task[name] for name in ("task_id", "revision", "attempts")}
        self._decisions.write("deciding", decision=decision, **about)
        outcomes = {
            "SUCCEEDED": {"result": task["payload"]["celery"]["headers"]["id"]},
            "FAILED": {"error": {"code": "GIVEN_UP", "message": "The operator gave up."}},
        }
        return {"decision": decision, **outcomes.get(decision, {})}

    def faults(self) -> dict[str, Act]:
        faults: dict[str, Callable[[Run, random.Random], int | None]] = {
            "Celery worker killed": lambda run, dice: self._restart(run.copy, dice),
            "Celery worker frozen": self._freeze_worker,
            BUSY_KILLED: self._kill_child,
            IDLE_KILLED: self._kill_idle_child,
            TEMPLATE_KILLED: self._kill_template,
            "Celery child process frozen": self._freeze_child,
            "Celery project's COMMIT unanswered": lambda run, dice: self._lose_commits(
                [b"django_celery_results_taskresult", b"orbit_celery_delivery"], dice
            ),
            "Celery project's connections cut": self._cut_connections,
        }
        return {kind: partial(self._inject, fault) for kind, fault in faults.items()}

    def _inject(self, fault: Callable[[Run, random.Random], int | None], dice: random.Random) -> int | None:
        """A fault of an idle worker proves nothing, so it falls in a run."""
        self._stage.stopped.wait(CALM_SECONDS)
        for child in self._starting_children():
            with suppress(ProcessLookupError, FileNotFoundError):  # A child that has lost its lease is killed.
                template = _parent_of(child)
                with self.reserved(_parent_of(template)) as name:
                    if name is not None:
                        time.sleep(dice.uniform(0, RUN_SECONDS))
                        return fault(Run(name, template, child), dice)
        return 0

    def _starting_children(self) -> Iterator[int]:
        """Yields the process ID of each child that starts a function from now on."""
        deadline = time.monotonic() + self._stage.patience
        with self._history(WORKERS).open() as history:
            history.seek(0, os.SEEK_END)
            while not self._stage.stopped.wait(0.05) and time.monotonic() < deadline:
                for line in history.read().splitlines():
                    if line.startswith('{"event": "started"') and line.endswith(History.END):
                        yield int(json.loads(line)["pid"])

    def _kill_child(self, run: Run, dice: random.Random) -> None:
        self._kills.write("killing", pid=run.child)
        os.kill(run.child, signal.SIGKILL)

    def _kill_idle_child(self, run: Run, dice: random.Random) -> int:
        """The victim has started no function lately, but may be about to."""
        deadline = time.monotonic() + self._stage.patience
        while time.monotonic() < deadline and not self._stage.stopped.wait(0.2):
            since, history = time.time() - 2 * RUN_SECONDS, History.read([self._history(WORKERS)])
            busy = {entry["pid"] for entry in history if entry["event"] == "started" and entry["at"] > since}
            if idle := sorted(_children_of(run.template) - busy):
                self._kill_child(run._replace(child=dice.choice(idle)), dice)
                return 1
        return 0

    def _kill_template(self, run: Run, dice: random.Random) -> None:
        """The worker must finish its tasks and exit with a failure, so that a service manager restarts it."""
        worker = self.processes[run.copy]
        os.kill(run.template, signal.SIGKILL)
        deadline = time.monotonic() + self._stage.patience
        while (status := worker.poll()) is None and time.monotonic() < deadline:
            time.sleep(0.1)
        if status != 1:
            self.exits.append(f"{run.copy} had the status {status} after its template was killed")
            worker.kill()
            worker.wait()
        self._start(run.copy)

    def _freeze_worker(self, run: Run, dice: random.Random) -> None:
        freeze(self.processes[run.copy].pid, dice, FROZEN_SECONDS)

    def _freeze_child(self, run: Run, dice: random.Random) -> None:
        """Its worker is frozen at first too, so that the lease expires and the child can wake up after a decision."""
        os.kill(run.child, signal.SIGSTOP)
        self._freeze_worker(run, dice)
        time.sleep(dice.uniform(0, 4))
        with suppress(ProcessLookupError):  # Its worker has killed it.
            os.kill(run.child, signal.SIGCONT)

    def _cut_connections(self, run: Run, dice: random.Random) -> None:
        assert self._proxy is not None
        self._proxy.refuse()
        self._proxy.cut()
        time.sleep(dice.uniform(0, 3))
        self._proxy.refuse(False)

    def _history(self, name: str) -> Path:
        return super()._history(WORKERS if name in COPIES else name)


def _parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def _children_of(pid: int) -> set[int]:
    children = set()
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(ProcessLookupError, FileNotFoundError):  # That process has just ended.
            if _parent_of(int(folder.name)) == pid:
                children.add(int(folder.name))
    return children
