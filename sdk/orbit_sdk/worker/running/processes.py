"""Runs handlers in child processes, for work that crashes, leaks memory or holds the interpreter lock.

A thread of the worker supervises each busy child: it relays progress and cancellation, and notices when it dies.
If a child dies, the outcome is unknown, so nothing is reported and the attempt's lease expires. If a child fails to
start, the handler has not run, so a failure is reported. The child also watches the lease, in case its worker is
frozen: a handler whose lease has expired is cancelled, and killed KILL_SECONDS later.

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
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing import resource_tracker
from multiprocessing.connection import Connection
from typing import Any, NoReturn

from orbit_sdk.credentials import Credentials
from orbit_sdk.stop_signals import STOP_SIGNALS
from orbit_sdk.worker.handling.context import Context, OfferedTask, Progress
from orbit_sdk.worker.handling.handlers import Handler
from orbit_sdk.worker.handling.publishing import ChildPublisher
from orbit_sdk.worker.json_output import inherit_json_output
from orbit_sdk.worker.outcomes import Report, failure
from orbit_sdk.worker.running.django_connections import fresh_connections
from orbit_sdk.worker.running.execution import KnownOutcome, OnOutcome, execute
from orbit_sdk.worker.running.forks import detach_on_fork, guarded_forks, stop_signals_blocked
from orbit_sdk.worker.running.overseers import Overseer, SetOverseer, to_worker
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.lease_clock import OVERDUE_SECONDS, elapsed

_POLL_SECONDS = 0.05
START_SECONDS_MAX = 60.0  # for a child to import the program
PROGRESS_SECONDS = 0.2  # between two progress messages of a child
KILL_SECONDS = 5.0  # for a child to stop after it has lost its lease
EXIT_SECONDS = 5.0  # for an idle child to run its exit handlers, which send buffered events and spans


@dataclass(frozen=True)
class _Job:
    handler: Handler
    attempt_id: str
    fencing_token: str
    task: dict[str, Any]
    lease_ends_at: float
    with_traceback: bool
    credentials: Credentials
    wants_outcome: bool = False  # After an upgrade in place, the worker may be too old to read an `_Outcome`.


@dataclass(frozen=True)
class _Outcome:
    """Sent before the observers run. The plain report follows when the child is free again."""

    report: Report | None
    has_receivers: bool = False


class PreparedCall:
    """A handler's function that a child loads before the attempt begins, because loading may set up tracing."""

    def __init__(self, load: Callable[[], Callable[[Context, Any], object]]) -> None:
        self._load = load
        self._function: Future[Callable[[Context, Any], object]] = Future()

    def prepare(self) -> None:
        try:
            self._function.set_result(self._load())
        except BaseException as error:  # The call raises it, so that it fails the attempt.
            self._function.set_exception(error)

    def __call__(self, context: Context, payload: Any) -> object:
        if not self._function.done():
            self.prepare()
        return self._function.result()(context, payload)


def is_spawned_child() -> bool:
    """Whether this process is a child that is importing the main program, whose `worker.run()` is not meant for it.

    `multiprocessing` checks the same attribute before it starts a process.
    """
    return bool(getattr(multiprocessing.current_process(), "_inheriting", False))


def _describe_exit(exit_code: int | None) -> str:
    if exit_code is not None and exit_code < 0:
        return f"was killed by signal {-exit_code}"
    return f"exited with status {exit_code}"


class _NotStarted(Exception):
    """The child failed to start, so no handler ran."""


class _Stopped(Exception):
    """The child was killed for its overseer."""

    def __init__(self, report: Report) -> None:
        self.report = report


class _Child:
    def __init__(self, credentials: Credentials) -> None:
        context = multiprocessing.get_context("spawn")
        self.pipe, child_end = context.Pipe()
        detach_on_fork(self.pipe)
        self._is_killed = False
        self.process = context.Process(target=_serve, args=(child_end, credentials), daemon=True)
        try:
            if sys.platform != "win32":
                resource_tracker.ensure_running()  # Starting it unblocks the stop signals, so it must start first.
            # A child killed while it imports the program would look like a broken program, and its task would fail.
            with stop_signals_blocked():
                self.process.start()
        except Exception as error:
            self.pipe.close()
            raise _NotStarted(str(error)) from error
        finally:
            child_end.close()

    def wait_ready(self) -> None:
        """Wait until the child has imported the program. Raises _NotStarted."""
        try:
            if not self.pipe.poll(START_SECONDS_MAX):
                raise _NotStarted(f"it was not ready within {START_SECONDS_MAX:g} s")
            self.pipe.recv()
        except (EOFError, OSError) as error:
            raise _NotStarted("it exited while importing the program; see its standard error") from error

    def kill(self) -> None:
        """Kill the child and the processes that its handlers started."""
        if self._is_killed:  # its id may belong to another process by now
            return
        self._is_killed = True
        self.process.kill()
        if sys.platform != "win32" and self.process.pid is not None:
            with suppress(ProcessLookupError, PermissionError):  # the group is empty, or does not exist yet
                os.killpg(self.process.pid, signal.SIGKILL)

    def oversee(self, overseer: Overseer, context: Context) -> None:
        """Kill the child if `overseer` says so, and then raise _Stopped or EOFError."""
        if self.process.pid is None or (report := overseer(context, self.process.pid)) is None:
            return
        self.kill()
        self.process.join()
        if any(isinstance(message, SetOverseer) for message in self._last_messages()):
            raise EOFError("it had just dismissed its overseer, so its outcome is unknown")
        raise _Stopped(report)

    def _last_messages(self) -> Iterator[object]:
        with suppress(EOFError, OSError):  # the end of the pipe, perhaps within a message
            while self.pipe.poll():
                yield self.pipe.recv()

    def ask_to_exit(self) -> None:
        with suppress(OSError):  # It has died already.
            self.pipe.send(None)

    def end(self, *, timeout: float = 1.0) -> None:
        self.pipe.close()
        if self.process.is_alive():
            self.process.join(timeout)
        self.kill()
        self.process.join()


def _retire(idle: list[_Child]) -> None:
    """Let the children exit normally, and kill those that take too long."""
    for child in idle:
        child.ask_to_exit()
    deadline = elapsed() + EXIT_SECONDS
    for child in idle:
        child.end(timeout=max(0.0, deadline - elapsed()))


class ProcessHandlers:
    """A pool of child processes, at most as many as handlers run at once."""

    def __init__(self, credentials: Credentials) -> None:
        self.credentials = credentials  # replaced after a rotation; children get them with their next message
        self._idle: list[_Child] = []
        self._busy: set[_Child] = set()
        self._stopped = False
        self._lock = threading.Lock()

    def execute(
        self, handler: Handler, context: Context, attempt: Attempt, *, with_traceback: bool, on_outcome: OnOutcome
    ) -> Report | None:
        """Run a handler in a child and wait for it. Return None if the child died before its outcome was known."""
        try:
            child = self._take()
        except _NotStarted as error:
            message = f"the process for {handler.label} did not start: {error}"
            return failure("PROCESS_NOT_STARTED", message, retryable=True)
        task, ends_at = dict(attempt.task), attempt.lease_ends_at
        job = _Job(
            handler, attempt.attempt_id, attempt.fencing_token, task, ends_at, with_traceback, self.credentials, True
        )
        known: Report | None = None

        def note(outcome: _Outcome) -> None:
            nonlocal known
            known = outcome.report
            on_outcome(lambda: outcome.report, outcome.has_receivers)

        try:
            # It may have been cancelled while the child was starting.
            report = Report("CANCELED") if context.cancelled else self._supervise(child, job, context, attempt, note)
        except _Stopped as stopped:
            self._discard(child)
            return stopped.report
        except (EOFError, OSError):
            self._discard(child)
            note(_Outcome(known))
            if not self._stopped:
                ending = _describe_exit(child.process.exitcode)
                context.log.error("the process that ran the task %s %s", handler.name, ending)
            return known
        except BaseException:
            self._discard(child)
            raise
        with self._lock:
            self._busy.discard(child)
            if not self._stopped:
                self._idle.append(child)
                return report
        _retire([child])
        return report

    def pids(self) -> list[int]:
        with self._lock:
            return [child.process.pid for child in (*self._idle, *self._busy) if child.process.pid is not None]

    def _take(self) -> _Child:
        """A child that is ready for a job. Raises _NotStarted."""
        while (child := self._take_idle()) is not None:
            if child.process.is_alive():
                return child
            self._discard(child)  # killed while it was idle, for instance for its memory
        child = _Child(self.credentials)
        with self._lock:
            self._busy.add(child)
            stopped = self._stopped
        try:
            if stopped:
                raise _NotStarted("the worker is shutting down")
            child.wait_ready()
        except _NotStarted:
            child.kill()
            self._discard(child)
            raise
        return child

    def _take_idle(self) -> _Child | None:
        with self._lock:
            if not self._idle:
                return None
            child = self._idle.pop()
            self._busy.add(child)
            return child

    def _discard(self, child: _Child) -> None:
        with self._lock:
            self._busy.discard(child)
        child.end()

    def stop(self) -> None:
        """End idle children and kill busy ones. As with threads, the leases of their attempts then expire.

        Python waits for its child processes when it exits, so a running child would block the worker's exit.
        """
        with self._lock:
            self._stopped = True
            idle, self._idle = self._idle, []
            busy = list(self._busy)
        for child in busy:
            child.kill()
        _retire(idle)

    def _supervise(
        self, child: _Child, job: _Job, context: Context, attempt: Attempt, note: Callable[[_Outcome], None]
    ) -> Report:
        """Send the job and wait for its report. Raises EOFError or OSError when the child is gone."""
        child.pipe.send(job)
        sent: tuple[str | None, float, Credentials] = (None, job.lease_ends_at, job.credentials)
        kill_at = attempt.hard_deadline + OVERDUE_SECONDS
        overseer: Overseer | None = None
        while elapsed() < kill_at:
            status = (context.cancel_reason, attempt.lease_ends_at, self.credentials)
            if status != sent:
                child.pipe.send(sent := status)
                if context.cancel_reason == "LEASE_LOST":
                    kill_at = min(kill_at, elapsed() + KILL_SECONDS)
            if child.pipe.poll(_POLL_SECONDS):
                match child.pipe.recv():
                    case Report() as report:
                        return report
                    case _Outcome() as outcome:
                        note(outcome)
                    case SetOverseer() as change:
                        overseer = change.overseer
                    case str(text):
                        context._write_log(text)
                    case progress:
                        context.progress(*progress)
            if overseer is not None:
                child.oversee(overseer, context)
        child.kill()
        raise EOFError("it did not stop after its lease was lost")


def _serve(pipe: Connection, credentials: Credentials) -> None:
    inherit_json_output()
    for number in STOP_SIGNALS:  # a service manager sends them to every process of the worker
        # Not SIG_IGN, which programs that a handler starts would inherit.
        signal.signal(number, lambda number, frame: None)
    if sys.platform != "win32":
        os.setpgid(0, 0)
        os.set_inheritable(pipe.fileno(), False)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    multiprocessing.current_process().daemon = False  # `multiprocessing` lets no daemon start processes
    detach_on_fork(pipe)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # A child that has to be killed cannot flush its output.
    with guarded_forks(in_main_thread=True):
        _JobRunner(pipe, credentials).run()


def _exit_with_descendants() -> NoReturn:
    if sys.platform != "win32":
        with suppress(ProcessLookupError):  # a handler has moved this process to another group
            os.killpg(os.getpid(), signal.SIGKILL)
    os._exit(1)


class _JobRunner:
    """The child's side: its main thread runs one job at a time, another thread listens to the worker."""

    def __init__(self, pipe: Connection, credentials: Credentials) -> None:
        self._pipe = pipe
        self._credentials = credentials
        self._publisher = ChildPublisher(credentials)
        self._jobs: queue.SimpleQueue[tuple[_Job, Context] | None] = queue.SimpleQueue()
        self._running: _Job | None = None
        self._lock = threading.Lock()  # for sending, and for the end of the running job
        self._unsent_progress: Progress | None = None
        self._next_progress_at = 0.0

    def run(self) -> None:
        self._pipe.send("ready")
        threading.Thread(target=self._listen, daemon=True).start()
        threading.Thread(target=self._send_progress_regularly, daemon=True).start()
        for job, context in iter(self._jobs.get, None):
            if isinstance(job.handler.function, PreparedCall):
                job.handler.function.prepare()
            inherit_json_output()  # Loading a task may have added log handlers.
            to_worker.set(partial(self._send, job))
            with fresh_connections():
                on_outcome = partial(self._send_outcome, job)
                report = execute(job.handler, context, with_traceback=job.with_traceback, on_outcome=on_outcome)
            with self._lock:
                self._flush_progress()
                self._running = None
                self._pipe.send(report)

    def _send_outcome(self, job: _Job, outcome: KnownOutcome, has_receivers: bool) -> None:
        if job.wants_outcome:
            with self._lock:
                self._flush_progress()
                self._pipe.send(_Outcome(outcome(), has_receivers))

    def _send(self, job: _Job | None, message: object) -> None:
        with self._lock:
            if job is self._running:  # a thread that outlives its handler must not write to the next attempt
                self._pipe.send(message)

    def _report_progress(self, job: _Job, progress: Progress) -> None:
        with self._lock:
            if job is self._running:
                self._unsent_progress = progress
                if elapsed() >= self._next_progress_at:
                    self._flush_progress()

    def _send_progress_regularly(self) -> None:
        with suppress(OSError):  # The worker has exited, which `_listen` handles.
            while True:
                time.sleep(PROGRESS_SECONDS)
                with self._lock:
                    self._flush_progress()

    def _flush_progress(self) -> None:
        """The caller holds the lock."""
        if self._unsent_progress is not None:
            self._pipe.send(self._unsent_progress)
            self._unsent_progress, self._next_progress_at = None, elapsed() + PROGRESS_SECONDS

    def _listen(self) -> None:
        context: Context | None = None
        lease_ends_at = math.inf
        while True:
            try:
                if context is not None and self._running is not None:
                    self._watch_lease(context, lease_ends_at)
                message = self._pipe.recv()
            except (EOFError, OSError):
                _exit_with_descendants()  # The worker has exited or has closed this child's pipe.
            except BaseException as error:  # the handler's module cannot be imported here
                reason = f"the handler cannot be loaded in its process: {error}"
                self._send(None, failure("HANDLER_NOT_LOADED", reason, retryable=True))
                continue
            if message is None:
                self._jobs.put(None)
                time.sleep(EXIT_SECONDS)  # A thread that a handler left behind can prevent the exit.
                _exit_with_descendants()
            if isinstance(message, _Job):
                self._use(message.credentials)
                context, lease_ends_at = self._start(message), message.lease_ends_at
            elif context is not None:
                cancel_reason, lease_ends_at, credentials = message
                self._use(credentials)
                if cancel_reason is not None:
                    context._cancel(cancel_reason)

    def _use(self, credentials: Credentials) -> None:
        if (credentials.url, credentials.token) != (self._credentials.url, self._credentials.token):
            self._credentials = credentials
            self._publisher.use(credentials)

    def _start(self, job: _Job) -> Context:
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

    def _watch_lease(self, context: Context, ends_at: float) -> None:
        """Wait for the worker's next message. If the lease ends first, cancel the handler; later, end the process."""
        if self._pipe.poll(max(0.0, ends_at - elapsed())):
            return
        context._cancel("LEASE_LOST")
        if not self._pipe.poll(max(0.0, ends_at + KILL_SECONDS - elapsed())):
            with self._lock:
                if self._running is not None:
                    _exit_with_descendants()
