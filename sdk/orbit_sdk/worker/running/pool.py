"""Keeps a pool of child processes, and runs attempts in them. Anything that waits for a child does so in a thread.

A child whose index is below the pool's `size` is replaced when it ends. Any other was started on demand.
"""

import enum
import itertools
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial

from orbit_sdk.credentials import Credentials
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.handling.handlers import Handler
from orbit_sdk.worker.outcomes import Report, failure, lost
from orbit_sdk.worker.reporting.events import logger
from orbit_sdk.worker.running import processes
from orbit_sdk.worker.running.children import Child, NotStarted, StartProcess
from orbit_sdk.worker.running.execution import OnOutcome
from orbit_sdk.worker.running.processes import Job, Outcome, Routine
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.lease_clock import elapsed

START_SECONDS_MAX = 60.0  # for a spawned process to import the program
SET_UP_SECONDS_MAX = 600.0  # for one that also runs the project's hooks, which may load a large model
CHECK_SECONDS = 1.0


class Loss(enum.Enum):
    """Why an attempt has no child to report its outcome."""

    NOT_STARTED = enum.auto()
    DIED = enum.auto()
    INTERRUPTED = enum.auto()  # The worker killed it at the end of a drain.


def report_of_loss(context: Context, loss: Loss, message: str) -> Report | None:
    """Return the report for an attempt that has lost its child, or None to let its lease expire."""
    if loss is Loss.NOT_STARTED:
        return failure("PROCESS_NOT_STARTED", message, retryable=True)
    if context.cancel_reason == "LEASE_LOST":  # The child's death is the consequence, not the cause.
        return None
    return lost("PROCESS_DIED" if loss is Loss.DIED else "DRAIN_EXPIRED", message)


@dataclass(frozen=True)
class PoolOptions:
    start: StartProcess
    size: int = 0  # the children that are kept ready
    routine: Routine = Routine()  # what the children do besides their jobs, and when they are replaced
    # Decides the report after a `Loss`, as `report_of_loss` does. Celery's worker has its own rules.
    on_loss: Callable[[Attempt, Context, Loss, str], Report | None] = lambda attempt, *loss: report_of_loss(*loss)


class Pool:
    def __init__(self, options: PoolOptions, credentials: Credentials, on_started: Callable[[], None]) -> None:
        # Wakes the worker when a child's start has ended, even in failure, because `unready` has then changed.
        self._on_started = on_started
        self.credentials = credentials  # replaced after a rotation; children get them with their next message
        self._options = options
        self._lock = threading.RLock()
        self._children: dict[int, Child | None] = {}  # by index; None while it is being started
        self._idle: list[Future[Child]] = []  # including those that are still starting
        self._busy: set[Child] = set()
        self._replacing: list[threading.Thread] = []  # the threads that run `_renew`
        self._is_closed = False
        self._check_at = 0.0

    def execute(
        self, handler: Handler, context: Context, attempt: Attempt, *, with_traceback: bool, on_outcome: OnOutcome
    ) -> Report | None:
        """Run an attempt in a child, and block until it ends. `on_outcome` gets the outcome once it is announced."""
        try:
            child = self._take()
        except NotStarted as error:
            message = f"the process for {handler.label} did not start: {error}"
            return self._options.on_loss(attempt, context, Loss.NOT_STARTED, message)
        job = Job(
            handler=handler,
            attempt_id=attempt.attempt_id,
            fencing_token=attempt.fencing_token,
            task=dict(attempt.task),
            lease_ends_at=attempt.lease_ends_at,
            with_traceback=with_traceback,
            credentials=self.credentials,
        )
        # An announced outcome counts even if the child then dies.
        known_report: Report | None = None

        def note_outcome(outcome: Outcome) -> None:
            nonlocal known_report
            known_report = outcome.report
            on_outcome(lambda: outcome.report, outcome.has_receivers)

        try:
            if context.cancelled:  # while the child was starting
                return Report("CANCELED")
            return child.run(job, context, attempt, lambda: self.credentials, note_outcome)
        except EOFError, OSError:
            child.end()
            ending = "was stopped by its worker's shutdown" if self._is_closed else child.describe_exit()
            message = f"the process that ran the task {handler.name} {ending}"
            loss = Loss.INTERRUPTED if self._is_closed else Loss.DIED
            report = known_report or self._options.on_loss(attempt, context, loss, message)
            note_outcome(Outcome(report))  # The worker gets it before the logging below, which could block.
            if loss is Loss.DIED:
                # A child normally logs that its task has outlasted the timeout. A frozen child cannot, so say it here.
                is_overdue = elapsed() >= attempt.hard_deadline
                context.log.error("%s%s", message, " after the task exceeded its timeout" if is_overdue else "")
            return report
        except BaseException:
            child.kill()
            raise
        finally:
            self._give_back(child)

    def fill(self) -> list[Future[Child]]:
        """Begin to start the children that are missing from the pool's `size`."""
        with self._lock:
            missing = [index for index in range(self._options.size) if index not in self._children]
            return [self._replace(index, old=None) for index in missing]

    def maintain(self, now: float) -> None:
        """Replace the children that were killed while idle, as when memory ran out. Never blocks."""
        if self._options.size and now >= self._check_at:
            self._check_at = now + CHECK_SECONDS
            with self._lock:
                dead = [future for future in self._idle if _is_ready(future) and future.result().has_died_idle]
                for future in dead:
                    self._idle.remove(future)
                    child = future.result()
                    self._replace(child.index, child)

    @property
    def unready(self) -> int:
        """The number of starting children for which no task waits. Their slots get no task yet."""
        with self._lock:
            return sum(not future.done() for future in self._idle)

    def pids(self) -> list[int]:
        with self._lock:
            return [child.pid for child in self._children.values() if child is not None]

    def interrupt(self) -> None:
        """Close the pool, and kill the children that are running tasks."""
        with self._lock:
            self._is_closed = True
            for child in self._busy:
                child.kill()

    def stop(self) -> None:
        """Let idle children exit, and kill the others. Python would wait for a spawned child when it exits."""
        self.interrupt()
        with self._lock:
            idle = [future.result() for future in self._idle if _is_ready(future)]
            self._idle = []
        for child in idle:
            child.ask_to_exit()
        deadline = elapsed() + processes.EXIT_SECONDS
        for child in idle:
            child.end(timeout=max(0.0, deadline - elapsed()))
        for thread in self._replacing:  # A child that is being replaced may still run its exit handlers.
            thread.join(max(0.0, deadline - elapsed()))
        with self._lock:
            for remaining in filter(None, self._children.values()):
                remaining.kill()

    def _take(self) -> Child:
        """Return a child for one job, and wait for its start if none is idle. Raises NotStarted."""
        while True:
            with self._lock:
                # The child that ran last has its pages in the cache, and perhaps a connection.
                future = next(filter(_is_ready, reversed(self._idle)), None)
                if future is None:
                    future = self._starting_child()
                self._idle.remove(future)
            # A child that starts for this job is used without a check. If it has died, the job finds that out.
            is_new = not future.done()
            child = future.result()
            with self._lock:
                if not self._is_closed and (is_new or not child.has_died_idle):
                    self._busy.add(child)
                    return child
                self._replace(child.index, child)

    def _require_open(self) -> None:
        if self._is_closed:
            raise NotStarted("the worker is shutting down")

    def _starting_child(self) -> Future[Child]:
        """Return an idle child that is still starting, or else start another."""
        self._require_open()
        if self._idle:
            return self._idle[0]
        free_index = next(index for index in itertools.count() if index not in self._children)
        return self._replace(free_index, old=None)

    def _give_back(self, child: Child) -> None:
        with self._lock:
            self._busy.discard(child)
            if child.is_spent or self._is_closed:  # A spent child was killed, or has reached a limit of its `Routine`.
                self._replace(child.index, child)
            else:
                future: Future[Child] = Future()
                future.set_result(child)
                self._idle.append(future)

    def _replace(self, index: int, old: Child | None) -> Future[Child]:
        """Start a thread that ends the child `old`, if any, and starts a new one. The caller holds the lock.

        A child that was started on demand gets no successor, and the returned future then never resolves.
        """
        future: Future[Child] = Future()
        future.add_done_callback(lambda _: self._on_started())
        needs_successor = old is None or index < self._options.size
        successor = future if needs_successor else None
        thread = threading.Thread(target=self._renew, args=(index, old, successor), daemon=True)
        try:
            thread.start()
        except RuntimeError as error:  # The system is out of threads.
            self._children.pop(index, None)
            if old is not None:
                old.kill()
            future.set_exception(NotStarted(str(error)))
        else:
            self._children[index] = old
            self._replacing = [replacer for replacer in (*self._replacing, thread) if replacer.is_alive()]
        if needs_successor:
            self._idle.append(future)
        return future

    def _renew(self, index: int, old: Child | None, future: Future[Child] | None) -> None:
        """Do the blocking work of `_replace`, in its thread. `future` gets the new child, if one is needed."""
        if old is not None:
            old.ask_to_exit()
            old.end(timeout=processes.EXIT_SECONDS, spares_descendants=not self._is_closed)
        if future is not None:
            try:
                future.set_result(self._start(index))
                return
            except NotStarted as error:
                future.set_exception(error)
                # A child that starts on demand has a task waiting for it, whose report gives the error instead.
                if self._options.size and not self._is_closed:
                    logger.error("a child process did not start: %s", error)
        with self._lock:
            del self._children[index]
            self._idle = [other for other in self._idle if other is not future]

    def _start(self, index: int) -> Child:
        with self._lock:
            self._children[index] = None
            self._require_open()
        target = partial(processes.serve, credentials=self.credentials, routine=self._options.routine, index=index)
        child = Child(self._options.start, target, index)
        with self._lock:
            self._children[index] = child
            if self._is_closed:
                child.kill()
        seconds_max = START_SECONDS_MAX if self._options.routine.set_up is None else SET_UP_SECONDS_MAX
        try:
            child.wait_ready(seconds_max)
        except NotStarted:
            child.end(timeout=0.0)
            raise
        return child


def _is_ready(child: Future[Child]) -> bool:
    return child.done() and child.exception() is None
