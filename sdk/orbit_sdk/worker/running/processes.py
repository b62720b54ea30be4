"""What a child runs, and the messages that it exchanges with its worker.

The worker sends a `Job`, then `(cancel_reason, lease_ends_at, credentials)` whenever one of those changes, and None to
make the child exit. The child sends "ready" once. For each job, it sends any log lines, progress and `SetOverseer`
messages, an `Outcome`, perhaps `Spent`, and last the `Report`.

The child watches the job's lease itself, in case its worker is frozen. When the lease expires, the child cancels the
handler, and kills itself KILL_SECONDS later. A job with `outlives_lease` should not be killed halfway, so the child
then kills itself only if the worker stays silent for FROZEN_SECONDS.

Each child leads a process group, so that the processes which its handlers start end with it.
"""

import io
import math
import multiprocessing
import os
import queue
import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, NoReturn

from orbit_sdk.contract.stop_signals import STOP_SIGNALS
from orbit_sdk.credentials import Credentials
from orbit_sdk.worker.databases.django_connections import fresh_connections, is_in_a_django_project
from orbit_sdk.worker.databases.pools import open_on_demand
from orbit_sdk.worker.handling.context import Context, OfferedTask, Progress
from orbit_sdk.worker.handling.handlers import Handler
from orbit_sdk.worker.internals.python import is_importing_main_module
from orbit_sdk.worker.outcomes import Report, failure
from orbit_sdk.worker.reporting.child_logging import inherit_logging
from orbit_sdk.worker.reporting.json_output import inherit_json_output
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.running.execution import KnownOutcome, execute
from orbit_sdk.worker.running.system.forks import detach_on_fork, guarded_forks
from orbit_sdk.worker.running.system.memory import resident_kib
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.workflows.publishing import ChildPublisher

IDLE_SECONDS = 5.0  # without a job, after which a child calls `Routine.on_idle`
PROGRESS_SECONDS = 0.2  # between two progress messages
KILL_SECONDS = 5.0  # for a child to stop after it has lost its lease
FROZEN_SECONDS = 10.0  # A worker that is silent for this long after a lease has expired counts as frozen.
EXIT_SECONDS = 5.0  # for an idle child to run its exit handlers, which send buffered events and spans

# The worker calls it several times a second, with the child's process ID. If it returns a report, the worker kills
# the child and reports that. It must be picklable.
Overseer = Callable[[Context, int], Report | None]


@dataclass(frozen=True)
class Job:
    handler: Handler
    attempt_id: str
    fencing_token: str
    task: dict[str, Any]
    lease_ends_at: float
    with_traceback: bool
    credentials: Credentials
    outlives_lease: bool = False


@dataclass(frozen=True)
class Outcome:
    """Tells the worker the report as soon as the handler has ended. It is sent again after the job's cleanup."""

    report: Report | None
    has_receivers: bool = False  # Django signal receivers have yet to run.


class Spent:
    """Precedes the last report of a child that has reached a limit of its `Routine`."""


@dataclass(frozen=True)
class Routine:
    """What the children of a pool do besides their jobs. It must be picklable."""

    set_up: Callable[[int], None] | None = None  # gets the child's index
    around_job: Callable[[], AbstractContextManager[object]] = fresh_connections
    on_idle: Callable[[], None] | None = None
    max_tasks: int | None = None
    max_memory_kib: int | None = None

    @property
    def has_limits(self) -> bool:
        return bool(self.max_tasks or self.max_memory_kib)


class PreparedCall:
    """A handler's function that the child has yet to load, as for a Django task with `process=True`.

    The child calls `prepare` first, because loading the project may set up the tracing that the attempt's span needs.
    """

    def __init__(self, load: Callable[[], Callable[[Context, Any], object]]) -> None:
        self.load = load
        self._function: Future[Callable[[Context, Any], object]] = Future()

    def prepare(self) -> None:
        try:
            self._function.set_result(self.load())
        except BaseException as error:  # The call raises it, so that it fails the attempt.
            self._function.set_exception(error)

    def __call__(self, context: Context, payload: Any) -> object:
        if not self._function.done():
            self.prepare()
        return self._function.result()(context, payload)


def is_spawned_child() -> bool:
    return is_importing_main_module()


def serve(pipe: Connection, credentials: Credentials, routine: Routine, index: int) -> bool:
    """Run jobs until asked to exit.

    Return True if the worker is stopping, and False if only this child is replaced. That decides which exit handlers
    run.
    """
    inherit_json_output()
    _separate_from_worker(pipe)
    with guarded_forks(in_main_thread=True):
        runner = _JobRunner(pipe, credentials, routine)
        runner.run(index)
    return not runner.is_replaced


def _separate_from_worker(pipe: Connection) -> None:
    for number in STOP_SIGNALS:  # a service manager sends them to every process of the worker
        # Not SIG_IGN, which programs that a handler starts would inherit.
        signal.signal(number, lambda number, frame: None)
    if sys.platform != "win32":
        leave_terminal()
        os.setpgid(0, 0)
        os.set_inheritable(pipe.fileno(), False)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    multiprocessing.current_process().daemon = False  # `multiprocessing` lets no daemon start processes
    detach_on_fork(pipe)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # A child that has to be killed cannot flush its output.


def _exit_with_descendants() -> NoReturn:
    if sys.platform != "win32":
        with suppress(ProcessLookupError):  # a handler has moved this process to another group
            os.killpg(os.getpid(), signal.SIGKILL)
    os._exit(1)


class _JobRunner:
    def __init__(self, pipe: Connection, credentials: Credentials, routine: Routine) -> None:
        self.is_replaced = False
        self._pipe = pipe
        self._routine = routine
        self._credentials = credentials
        self._publisher = ChildPublisher(credentials)
        # Not a SimpleQueue, whose timed `get` waits forever if a signal's handler returns after the deadline.
        self._jobs: queue.Queue[tuple[Job, Context] | None] = queue.Queue()
        self._running: Job | None = None
        self._lock = threading.Lock()  # for sending, and for the end of the running job
        self._unsent_progress: Progress | None = None
        self._next_progress_at = 0.0  # 0.0 while no thread runs `_send_progress_regularly`

    def run(self, index: int) -> None:
        if self._routine.set_up is not None:
            self._routine.set_up(index)
        self._pipe.send("ready")
        threading.Thread(target=self._listen, daemon=True).start()
        for count, (job, context) in enumerate(iter(self._next_job, None), start=1):
            if isinstance(job.handler.function, PreparedCall):
                job.handler.function.prepare()
            if self._routine.set_up is None:  # A pool's own setup includes logging.
                inherit_logging()
            inherit_json_output()  # Loading a task may have added log handlers.
            if is_in_a_django_project():
                with errors_printed("configuring the database pools"):
                    open_on_demand()
            to_worker.set(partial(self._send, job))
            with self._routine.around_job():
                on_outcome = self._send_outcome
                report = execute(job.handler, context, with_traceback=job.with_traceback, on_outcome=on_outcome)
            with self._lock:
                self._flush_progress()
                self._running = None
                # A spent child does not exit by itself, but waits for the worker to ask it.
                if self._is_spent(count):
                    self.is_replaced = True
                    self._pipe.send(Spent())
                self._pipe.send(report)

    def _next_job(self) -> tuple[Job, Context] | None:
        if self._routine.on_idle is not None:
            with suppress(queue.Empty):
                return self._jobs.get(timeout=IDLE_SECONDS)
            with errors_printed("releasing what an idle process holds"):
                self._routine.on_idle()
        return self._jobs.get()

    def _is_spent(self, jobs: int) -> bool:
        max_tasks = self._routine.max_tasks
        if max_tasks and jobs >= max_tasks:
            return True
        max_kib = self._routine.max_memory_kib
        return bool(max_kib and resident_kib() > max_kib)

    def _send_outcome(self, outcome: KnownOutcome, has_receivers: bool) -> None:
        with self._lock:
            self._flush_progress()
            self._pipe.send(Outcome(outcome(), has_receivers))

    def _send(self, job: Job | None, message: object) -> None:
        """Send a message if `job` is the running job. With None, it is sent only while no job runs."""
        with self._lock:
            if job is self._running:  # a thread that outlives its handler must not write to the next attempt
                self._pipe.send(message)

    def _report_progress(self, job: Job, progress: Progress) -> None:
        with self._lock:
            if job is self._running:
                has_sending_thread = bool(self._next_progress_at)
                if not has_sending_thread:
                    threading.Thread(target=self._send_progress_regularly, daemon=True).start()
                self._unsent_progress = progress
                if elapsed() >= self._next_progress_at:
                    self._flush_progress()

    def _send_progress_regularly(self) -> None:
        with suppress(OSError):  # The worker has exited, which `_listen` handles.
            while True:
                time.sleep(PROGRESS_SECONDS)
                with self._lock:
                    if self._running is None:
                        self._next_progress_at = 0.0
                        return
                    self._flush_progress()

    def _flush_progress(self) -> None:
        # The caller holds the lock.
        if self._unsent_progress is not None:
            self._pipe.send(self._unsent_progress)
            self._unsent_progress = None
            self._next_progress_at = elapsed() + PROGRESS_SECONDS

    def _listen(self) -> None:
        """Receive the worker's messages, and watch the running job's lease. This has its own thread."""
        context: Context | None = None
        lease_ends_at = math.inf
        cancel_reason: str | None = None
        while True:
            try:
                if context is not None and self._running is not None:
                    self._watch_lease(context, lease_ends_at, worker_knows=cancel_reason == "LEASE_LOST")
                message = self._pipe.recv()
            except EOFError, OSError:
                _exit_with_descendants()  # The worker has exited or has closed this child's pipe.
            except BaseException as error:  # Unpickling a job imports its handler's module, which has failed.
                reason = f"the handler cannot be loaded in its process: {error}"
                self._send(None, failure("HANDLER_NOT_LOADED", reason, retryable=True))
                continue
            if message is None:
                self._jobs.put(None)
                time.sleep(EXIT_SECONDS)  # A thread that a handler left behind can prevent the exit.
                _exit_with_descendants()
            if isinstance(message, Job):
                self._use_credentials(message.credentials)
                context = self._start(message)
                lease_ends_at = message.lease_ends_at
                cancel_reason = None
            elif context is not None:
                cancel_reason, lease_ends_at, credentials = message
                self._use_credentials(credentials)
                if cancel_reason is not None:
                    context._cancel(cancel_reason)

    def _use_credentials(self, credentials: Credentials) -> None:
        if (credentials.url, credentials.token) != (self._credentials.url, self._credentials.token):
            self._credentials = credentials
            self._publisher.use(credentials)

    def _start(self, job: Job) -> Context:
        context = Context(
            attempt_id=job.attempt_id,
            fencing_token=job.fencing_token,
            task=OfferedTask(job.task),
            publisher=self._publisher,
            on_progress=partial(self._report_progress, job),
            on_log=partial(self._send, job),
        )
        self._running = job
        self._jobs.put((job, context))
        return context

    def _watch_lease(self, context: Context, ends_at: float, *, worker_knows: bool) -> None:
        """Wait for the worker's next message. If the lease ends first, cancel the handler; later, end the process.

        If `worker_knows` of the lost lease, it is not frozen, and can stop a job with `outlives_lease` itself.
        """
        if self._pipe.poll(max(0.0, ends_at - elapsed())):
            return
        context._cancel("LEASE_LOST")
        job = self._running
        if job is not None and job.outlives_lease:
            if worker_knows:
                return
            grace_seconds = FROZEN_SECONDS
        else:
            grace_seconds = max(0.0, ends_at + KILL_SECONDS - elapsed())
        if not self._pipe.poll(grace_seconds):
            with self._lock:
                if self._running is not None:
                    _exit_with_descendants()


@dataclass(frozen=True)
class SetOverseer:
    overseer: Overseer | None


# Sends a message to the worker for the current job. Outside a child, it does nothing.
to_worker: ContextVar[Callable[[SetOverseer], None]] = ContextVar("orbit_to_worker", default=lambda message: None)


def set_overseer(overseer: Overseer | None) -> None:
    """Replace the attempt's overseer. From then on, the worker disregards a report from the previous one."""
    to_worker.get()(SetOverseer(overseer))


def leave_terminal() -> None:
    """Give this process and its programs an empty input, and make their reads from /dev/tty fail.

    A child has its own process group, so it is a background job. The system stops such a group when one of its
    processes reads from the terminal or changes its modes, and no shell would continue it.
    """
    try:
        os.close(os.open(os.ctermid(), os.O_RDONLY | os.O_NONBLOCK))
    except OSError:  # The worker has no terminal.
        return
    if os.isatty(0):
        with open(os.devnull, "rb") as null:
            os.dup2(null.fileno(), 0)
    # These signals are both ignored and blocked, because either measure alone can be undone: a shell unblocks signals,
    # and a password prompt sets its own handlers.
    for number in (signal.SIGTTIN, signal.SIGTTOU):
        signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_BLOCK, [number])
