"""Ends a command that runs with `--burst` once nothing is due. See docs/internals/decisions/sdk.md.

An idle worker does not show that the work is done. A task may still be in the outbox, or be due but not queued yet. A
finished task may also need a follow-up task, which a background job has not submitted yet. So `Burst.run` polls:

1. It asks Orbit what is due, and sends the outbox. If neither has any work, the command is *quiet*.
2. When it is quiet, it runs the *chores*: the work that the command's background jobs may not have got to.
3. Chores can enqueue tasks. Only if the command is still quiet after QUIET_ROUNDS rounds of them does the worker drain.
"""

import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contract.limits import HELLO_HANDLERS_MAX
from orbit_sdk.encoding.wire import post
from orbit_sdk.errors import OrbitError, PermissionDenied
from orbit_sdk.worker.handling.flows import FLOW_HANDLER, FLOW_VERSION
from orbit_sdk.worker.running.background import JobFailed
from orbit_sdk.worker.supervision.health import Health
from orbit_sdk.worker.worker import Worker

_log = logging.getLogger("orbit_sdk.worker")
POLL_SECONDS = 0.25
UPDATE_SECONDS = 2.0
PATIENCE_SECONDS = 60.0  # The longest wait for errors to end, and for due work other than tasks.
# A second round finds the tasks that the first round's chores have enqueued, or that another relay has sent.
QUIET_ROUNDS = 2
_NAME_VARIABLE = "_ORBIT_BURST_WORKER"


@dataclass
class Burst:
    """The functions that the command supplies may raise OrbitError."""

    client: OrbitClient
    worker: Worker
    health: Health
    # Relays the outbox, given whether Orbit has work left. It returns whether it sent or expects to send anything.
    send: Callable[[bool], bool] = lambda has_tasks: False
    chores: Sequence[Callable[[], object]] = ()
    finish: Callable[[], None] = lambda: None  # It runs last, before the drain.
    updates: Sequence[Callable[[], object]] = ()  # The chores that also run periodically while tasks are left.
    is_done: bool = field(default=False, init=False)
    _update_at: float = field(default=0.0, init=False)
    _worked_at: float = field(default_factory=time.monotonic, init=False)  # when `_ask` last gave TASKS or NOTHING

    def run(self, stopping: threading.Event, *, drain: Callable[[], None]) -> None:
        checked_at = time.monotonic()
        while not stopping.wait(POLL_SECONDS):
            try:
                self.is_done = self._has_finished()
            except OrbitError as error:
                if time.monotonic() - checked_at >= PATIENCE_SECONDS:
                    raise JobFailed(f"--burst has given up after {PATIENCE_SECONDS:g} seconds: {error}") from error
                continue
            checked_at = time.monotonic()
            if self.is_done:
                drain()
                return

    def _has_finished(self) -> bool:
        if not self.health.is_connected:
            raise OrbitError("the worker is not connected to Orbit")
        for _ in range(QUIET_ROUNDS):
            if not self._is_quiet():
                self._update_if_due()
                return False
            self._do_chores(self.chores)
        if not self._is_quiet():  # A task may have become due and run during the chores.
            return False
        self.finish()
        return True

    def _is_quiet(self) -> bool:
        # Orbit is asked first: if it says that no task runs, the outbox has everything that tasks have enqueued.
        has_work = self._has_work()
        is_sending = self.send(has_work)
        return not is_sending and not has_work

    def _has_work(self) -> bool:
        """Whether Orbit has work to wait for. Due work other than tasks may never get done, so that wait is limited."""
        due = self._ask()
        if due in ("TASKS", "NOTHING"):
            self._worked_at = time.monotonic()
            return due == "TASKS"
        is_overdue = time.monotonic() - self._worked_at >= PATIENCE_SECONDS
        if is_overdue and due == "MAINTENANCE":
            raise JobFailed("Orbit does not queue due tasks or schedules; check the log of its maintenance role")
        # The other kind of due work is an inquiry about an UNKNOWN task. This worker may be unable to answer it, so an
        # overdue one is left to an operator.
        return not is_overdue

    def _ask(self) -> str:
        """Ask Orbit what is due for this worker: TASKS, NOTHING, MAINTENANCE or an inquiry.

        MAINTENANCE means a due task or schedule that is not queued yet.
        """
        handlers = [(handler.name, handler.version) for handler in self.worker.handlers]
        # Every worker also runs the built-in handler of chains, groups and chords.
        handlers.append((FLOW_HANDLER, FLOW_VERSION))
        request = {
            "worker_name": self.worker.name,
            "queue_ids": self.worker.queue_ids,
            "handlers": [
                {"handler": name, "handler_version": version} for name, version in handlers[:HELLO_HANDLERS_MAX]
            ],
            "resource_keys": self.worker.resource_keys,
        }
        return self.client.call(post("/v1/tasks:due", request, lambda answer: str(answer.member("due", str))))

    def _update_if_due(self) -> None:
        if time.monotonic() >= self._update_at:
            self._do_chores(self.updates)
            self._update_at = time.monotonic() + UPDATE_SECONDS

    def _do_chores(self, chores: Sequence[Callable[[], object]]) -> None:
        for chore in chores:
            try:
                chore()
            except PermissionDenied as error:  # The background job with the same purpose has warned about it.
                _log.debug("The credential does not allow a last check: %s", error)


def share_name(worker: Worker) -> None:
    """Pass the worker's name to the supervised processes, because Orbit counts running tasks by that name."""
    os.environ[_NAME_VARIABLE] = worker.name


def take_shared_name(worker: Worker) -> None:
    worker.name = os.environ.pop(_NAME_VARIABLE, worker.name)
