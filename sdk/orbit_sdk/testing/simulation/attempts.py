"""Runs one attempt in the calling thread, without a worker."""

import asyncio
import secrets
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from datetime import UTC, datetime
from typing import Any

from orbit_sdk.contract.limits import WITHOUT_JITTER
from orbit_sdk.encoding.jsoncodec import Numbers, decode, encode
from orbit_sdk.encoding.values import marked
from orbit_sdk.models.tasks import Task
from orbit_sdk.states import RetryMode
from orbit_sdk.testing.simulation.autocommit import imitated_autocommit
from orbit_sdk.testing.simulation.rows import TaskRow, as_json
from orbit_sdk.testing.simulation.store import Store
from orbit_sdk.worker.databases.django_connections import borrowed_connections, is_in_a_django_project
from orbit_sdk.worker.handling.context import Context, OfferedTask, Progress
from orbit_sdk.worker.handling.handlers import Handler, RunIn
from orbit_sdk.worker.outcomes import Died, Report
from orbit_sdk.worker.running.event_loops import is_in_event_loop
from orbit_sdk.worker.running.execution import execute, execute_coroutine
from orbit_sdk.worker.running.lasting_loop import lasting_loop
from orbit_sdk.worker.running.system.forks import guarded_forks
from orbit_sdk.worker.workflows.interruption import interrupts_itself
from orbit_sdk.worker.workflows.publishing import ChildPublisher
from orbit_sdk.worker.workflows.records import Record
from orbit_sdk.worker.workflows.steps import Steps

_OFFERED = {*OfferedTask.__annotations__, "available_at", "deadline_at"}


class _Deadline(dict[str, Any]):
    """A step's result that is the end of a wait. `wait` is the kind of wait, which a server stores beside it."""

    def __init__(self, value: Mapping[str, Any], wait: str) -> None:
        super().__init__(value)
        self.wait = wait


class LocalAttempt:
    """An attempt whose steps are recorded in memory. `steps` has the results that earlier attempts recorded.

    `crash_at` simulates a crash: (step, "after") once the step is recorded, or (step, "report") just before.
    """

    def __init__(
        self,
        handler: Handler,
        offer: Mapping[str, Any],
        *,
        publisher: ChildPublisher,
        numbers: Numbers,
        steps: Mapping[str, Any],
        crash_at: tuple[str, str] | None = None,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
        is_canceled: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_canceled = is_canceled
        self._coroutine: asyncio.Task[Any] | None = None
        self._handler = handler
        self._crash_at = crash_at
        self.has_crashed = False
        self.progress: list[Progress] = []
        self.steps = dict(steps)
        self.open_step: str | None = None
        self.step_reconcile: str | None = None
        self.has_lasting_step = False  # It has completed a once-only or atomic step.
        task = OfferedTask(decode(encode(offer), numbers=numbers))
        self.context = Context(
            # The last digits of an attempt's ID decide the jitter of its retry. These digits give no jitter.
            attempt_id=secrets.token_hex(14) + WITHOUT_JITTER,
            fencing_token=str(task.attempt),
            task=task,
            publisher=publisher,
            on_progress=self.progress.append,
        )
        done = {
            name: Record(number, encode(marked(result)), result.wait if isinstance(result, _Deadline) else None)
            for number, (name, result) in enumerate(steps.items(), start=1)
        }
        in_coroutine = handler.run_in is RunIn.COROUTINE
        self.context._steps = Steps(task, done, self._record, in_coroutine=in_coroutine, now=now, numbers=numbers)

    def run(self) -> Report:
        if self._handler.run_in is RunIn.COROUTINE and is_in_event_loop():
            with ThreadPoolExecutor(1) as thread:  # The test is a coroutine, and this call blocks its loop.
                return thread.submit(copy_context().run, self.run).result()
        # Transactions that the handler leaves open are rolled back, but those of the test stay.
        with imitated_autocommit(), borrowed_connections(), guarded_forks(in_main_thread=True):
            if self._handler.run_in is not RunIn.COROUTINE:
                return execute(self._handler, self.context, with_traceback=True)
            # `run_with_django` makes the async ORM use this thread's connection, which has the test's transaction.
            run = lasting_loop.run_with_django if is_in_a_django_project() else lasting_loop.run
            return copy_context().run(run, self._run_coroutine, self.context.task)

    async def _run_coroutine(self) -> Report:
        self._coroutine = asyncio.current_task()
        if self._needs_interrupting() and self._coroutine is not None:
            self._coroutine.cancel()  # A test has asked the attempt to stop in advance. A worker would do this too.
        return await execute_coroutine(self._handler, self.context, with_traceback=True)

    def _record(
        self, name: str, event: str, result: str | None, wait: str | None = None, *, is_atomic: bool = False
    ) -> Future[None]:
        """Record a step's event as a server would.

        For DONE, `result` is the step's result. For BEGUN, it declares the step's reconcile function.
        """
        self.has_lasting_step |= is_atomic and not self.has_crashed  # A server has learned of it before its commit.
        self._crash_if(event == "DONE" and self._crash_at == (name, "report"))
        self.has_lasting_step |= event == "DONE" and name == self.open_step
        if event == "BEGUN":
            self.open_step = name
            self.step_reconcile = result
        elif name == self.open_step:
            self.open_step = None
        if event == "DONE":
            value = decode(result or "null")
            self.steps[name] = value if wait is None else _Deadline(value, wait)
            self._crash_if(self._crash_at == (name, "after"))
        self._pass_on_cancel()
        committed: Future[None] = Future()
        committed.set_result(None)
        return committed

    def _pass_on_cancel(self) -> None:
        """Ask the handler to stop if its task was canceled, as a server's answer to a step does."""
        if self.context.cancel_reason is None and self._is_canceled():
            self.context._cancel("REQUESTED")
            if self._coroutine is not None and self._needs_interrupting():
                self._coroutine.get_loop().call_soon_threadsafe(self._coroutine.cancel)

    def _needs_interrupting(self) -> bool:
        reason = self.context.cancel_reason
        return reason is not None and not interrupts_itself(self.context, reason, has_steps=self._handler.steps)

    def _crash_if(self, is_due: bool) -> None:
        """Raise Died if the crash is due or has happened before, because a dead worker records nothing more."""
        self.has_crashed |= is_due
        if self.has_crashed:
            raise Died("the test simulates a crash of the worker here")


def offer_of(store: Store, task: TaskRow) -> dict[str, Any]:
    """Return the task as a worker receives it."""
    first = task
    while first.replayed_from is not None:
        first = store.tasks[first.replayed_from]
    offer = {name: value for name, value in as_json(task, Task).items() if name in _OFFERED}
    # The *origin* names the task's completion records, and its replays share it so that they find the same ones. Its
    # form is `<digest>:<seconds>`. A server's digest survives a restore, but here the first task's ID is enough.
    origin = f"{first.task_id}:0"
    # Unlike `first`, this does not reach back past a replay that started over.
    offer["first_task_id"] = task.first_task_id
    offer["repeatable"] = task.retry["mode"] == RetryMode.SAFE
    return offer | {"payload": task.document["payload"], "attempt": task.attempts, "origin": origin}
