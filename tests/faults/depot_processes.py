"""Runs the Celery project in `depot` during the fault run: its web process, its worker, its operator and its faults."""

import json
import os
import random
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from tests.faults.acts import Act, freeze
from tests.faults.audit_celery import Evidence, read_evidence
from tests.faults.auditor import History
from tests.faults.database_servers import DatabaseServer
from tests.faults.projects import WEB, WORKER, Project
from tests.faults.stage import Stage, Tls
from tests.support.server import bootstrap

NAME = "depot"  # of the project's database and of its application
WEB_NAME, WORKER_NAME = "depot-web", "depot-worker"
CHILDREN = 3  # so that one is often idle
CALM_SECONDS = 4.0  # before each fault, so that most attempts end without one
RUN_SECONDS = 0.45  # from the start of a function until Orbit gets its report
FROZEN_SECONDS = 5.0, 10.0  # mostly longer than a lease
KILLS = BUSY_KILLED, IDLE_KILLED, TEMPLATE_KILLED = (
    "Celery child process killed in a task",
    "Celery child process killed while idle",
    "Celery template process killed",
)


class Depot(Project):
    def __init__(self, server: DatabaseServer, stage: Stage, tls: Tls) -> None:
        super().__init__(NAME, bootstrap(server.url, application=NAME, namespace="one"), server, stage.folder, tls)
        self._stage = stage
        self._decisions = History(self._history("depot-operator"))
        self._kills = History(self._history("depot-faults"))
        self._operators_dice = random.Random(f"{stage.seed} {NAME} operator")

    def start(self) -> None:
        url = self._stage.urls[0]
        self._history(WORKER_NAME).touch()
        self._add(WEB_NAME, WEB, url, "tests.faults.depot.web")
        self._add(WORKER_NAME, WORKER, url, "celery", "-A", "tests.faults.depot", "worker", f"--concurrency={CHILDREN}")

    def close(self) -> None:
        self._decisions.close()
        self._kills.close()
        super().close()

    def evidence(self) -> Evidence:
        with self._stage.database() as orbit, self.database() as project:
            return read_evidence(orbit, project, History.read(self._folder.glob(f"{NAME}-*.history")))

    def decide(self, task: dict[str, Any]) -> dict[str, Any] | None:
        """The operator guesses, so a decision may contradict the attempt. None leaves the follower more time."""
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
        faults: dict[str, Callable[[int, random.Random], int | None]] = {
            "Celery worker killed": self._kill_worker,
            "Celery worker frozen": self._freeze_worker,
            BUSY_KILLED: self._kill_child,
            IDLE_KILLED: self._kill_idle_child,
            TEMPLATE_KILLED: self._kill_template,
            "Celery child process frozen": self._freeze_child,
            "Celery project's COMMIT unanswered": lambda child, dice: self._lose_commits(
                [b"django_celery_results_taskresult", b"orbit_celery_delivery"], dice
            ),
            "Celery project's connections cut": self._cut_connections,
        }
        return {kind: partial(self._inject, fault) for kind, fault in faults.items()}

    def _inject(self, fault: Callable[[int, random.Random], int | None], dice: random.Random) -> int | None:
        """A fault of an idle worker proves nothing, so it falls in a run."""
        stopped = self._stage.stopped
        if stopped.wait(CALM_SECONDS) or (child := self._await_run(stopped.is_set)) is None:
            return 0
        time.sleep(dice.uniform(0, RUN_SECONDS))
        try:
            return fault(child, dice)
        except (ProcessLookupError, FileNotFoundError):  # A child that has lost its lease is killed.
            return 0

    def _await_run(self, gives_up: Callable[[], bool] = lambda: False) -> int | None:
        """Returns the process ID of the next child that starts a function."""
        deadline = time.monotonic() + self._stage.patience
        with self._history(WORKER_NAME).open() as history:
            history.seek(0, os.SEEK_END)
            while not gives_up() and time.monotonic() < deadline:
                time.sleep(0.05)
                for line in history.read().splitlines():
                    if line.startswith('{"event": "started"') and line.endswith(History.END):
                        return int(json.loads(line)["pid"])
        return None

    def _kill_worker(self, child: int, dice: random.Random) -> None:
        self._restart(WORKER_NAME, dice)
        self._await_run()  # The run must not end before the worker handles SIGTERM.

    def _kill_child(self, child: int, dice: random.Random) -> None:
        self._kills.write("killing", pid=child)
        os.kill(child, signal.SIGKILL)

    def _kill_idle_child(self, child: int, dice: random.Random) -> int:
        """The victim has started no function lately, but may be about to."""
        template, deadline = _parent_of(child), time.monotonic() + self._stage.patience
        while time.monotonic() < deadline and not self._stage.stopped.wait(0.2):
            since, history = time.time() - 2 * RUN_SECONDS, History.read([self._history(WORKER_NAME)])
            busy = {entry["pid"] for entry in history if entry["event"] == "started" and entry["at"] > since}
            if idle := sorted(_children_of(template) - busy):
                self._kill_child(dice.choice(idle), dice)
                return 1
        return 0

    def _kill_template(self, child: int, dice: random.Random) -> None:
        """The worker must finish its tasks and exit with a failure, so that a service manager restarts it."""
        worker, template = self.processes[WORKER_NAME], _parent_of(child)
        assert _parent_of(template) == worker.pid, "the child was not forked by the worker's template"
        os.kill(template, signal.SIGKILL)
        deadline = time.monotonic() + self._stage.patience
        while (status := worker.poll()) is None and time.monotonic() < deadline:
            time.sleep(0.1)
        if status != 1:
            self.exits.append(f"{WORKER_NAME} had the status {status} after its template was killed")
            worker.kill()
            worker.wait()
        self._start(WORKER_NAME)
        self._await_run()

    def _freeze_worker(self, child: int, dice: random.Random) -> None:
        freeze(self.processes[WORKER_NAME].pid, dice, FROZEN_SECONDS)

    def _freeze_child(self, child: int, dice: random.Random) -> None:
        """Its worker is frozen at first too, so that the lease expires and the child can wake up after a decision."""
        os.kill(child, signal.SIGSTOP)
        self._freeze_worker(child, dice)
        time.sleep(dice.uniform(0, 4))
        with suppress(ProcessLookupError):  # Its worker has killed it.
            os.kill(child, signal.SIGCONT)

    def _cut_connections(self, child: int, dice: random.Random) -> None:
        assert self._proxy is not None
        self._proxy.refuse()
        self._proxy.cut()
        time.sleep(dice.uniform(0, 3))
        self._proxy.refuse(False)


def _parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def _children_of(pid: int) -> set[int]:
    children = set()
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(ProcessLookupError, FileNotFoundError):  # That process has just ended.
            if _parent_of(int(folder.name)) == pid:
                children.add(int(folder.name))
    return children
