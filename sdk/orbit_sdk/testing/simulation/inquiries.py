"""Calls the reconcile functions of UNKNOWN tasks and their open steps, and decides as a server does.

A function answers DONE, NOT_DONE or FAILED, or is undecided. NOT_DONE counts only after `after_ms`, because the work
may take that long to show, as in a payment provider's records. For an ATOMIC task, the completion record is looked up
instead.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from datetime import timedelta

from orbit_sdk.encoding.jsoncodec import Numbers, decode, encode
from orbit_sdk.encoding.text_forms import parse_instant
from orbit_sdk.states import TaskState
from orbit_sdk.testing.simulation.attempts import offer_of
from orbit_sdk.testing.simulation.autocommit import imitated_autocommit
from orbit_sdk.testing.simulation.rows import TaskRow
from orbit_sdk.testing.simulation.store import NO_RETRIES_LEFT, Store, error_of
from orbit_sdk.worker.databases.django_connections import borrowed_connections
from orbit_sdk.worker.handling.context import OfferedTask
from orbit_sdk.worker.handling.handlers import Handler, Handlers
from orbit_sdk.worker.running.event_loops import is_in_event_loop
from orbit_sdk.worker.running.inquiries import find_answer, wait_in_lasting_loop
from orbit_sdk.worker.session.inquiries import Inquiry
from orbit_sdk.worker.workflows.publishing import ChildPublisher
from orbit_sdk.worker.workflows.reconciling import Answer, Finding

RETRIES_MAX = 3  # how often NOT_DONE may lead to a retry of one task or step
ASKING_TIME = timedelta(days=1)  # for how long an undecided task is asked about, beyond its `after_ms`

# One stay of a task in the state UNKNOWN: its ID and revision.
Doubt = tuple[str, int]


class LocalInquiries:
    """Makes inquiries without a backoff: a test decides when to ask again."""

    def __init__(self, store: Store, numbers: Numbers, new_publisher: Callable[[], ChildPublisher]) -> None:
        self._store = store
        self._new_publisher = new_publisher
        self._numbers = numbers
        self._retries: Counter[tuple[str, str | None]] = Counter()  # by task and step
        self._given_up: set[Doubt] = set()

    def ask(self, handlers: Handlers, asked: set[Doubt]) -> bool:
        """Ask about each doubt that is not in `asked`. Return whether any was resolved."""
        with self._store.lock:
            unknown = [task for task in self._store.tasks.values() if task.state is TaskState.UNKNOWN]
        for task in unknown:
            handler = handlers.get(task.document["handler"], task.document["handler_version"])
            doubt = task.task_id, task.revision
            if handler is not None and doubt not in asked and doubt not in self._given_up:
                asked.add(doubt)
                self._ask(task, handler)
        return any(task.state is not TaskState.UNKNOWN for task in unknown)

    def _ask(self, task: TaskRow, handler: Handler) -> None:
        if task.open_step is not None and task.step_reconcile is not None:
            declared = decode(task.step_reconcile, numbers=self._numbers)
            kind, after_ms, call = "STEP", declared["after_ms"], declared["call"]
        elif task.open_step is None and handler.reconciler is not None:
            kind, after_ms, call = handler.reconciler.kind, handler.reconciler.after_ms, None
        else:
            return
        offer = decode(encode(offer_of(self._store, task)), numbers=self._numbers)
        inquiry = Inquiry(task.task_id, kind, offer, str(task.attempts), task.history[-1]["attempt_id"], call)
        waited = self._store.now() - parse_instant(task.history[-1]["finished_at"])
        if waited >= ASKING_TIME + timedelta(milliseconds=after_ms):  # The call below is then the last one.
            self._given_up.add((task.task_id, task.revision))
        # The function runs on the test's connections, and must not break the test's transaction.
        with imitated_autocommit(), borrowed_connections():
            if kind == "ATOMIC":  # While its atomic work is checked, the task may submit children although UNKNOWN.
                self._store.in_question.add(task.task_id)
            try:
                answer = copy_context().run(
                    find_answer, inquiry, handler, _wait, with_traceback=True, publisher=self._new_publisher()
                )
            finally:
                self._store.in_question.discard(task.task_id)
        with self._store.lock:
            if task.state is not TaskState.UNKNOWN:
                return
            if answer.finding is not Finding.NOT_DONE:
                self._apply_answer(task, answer)
            elif kind == "ATOMIC":  # A missing completion record is proof at once.
                self._retry_by_policy(task)
            elif waited >= timedelta(milliseconds=after_ms):
                self._retry(task)
            if task.state is TaskState.UNKNOWN:
                task.is_asked_about = (task.task_id, task.revision) not in self._given_up

    def _apply_answer(self, task: TaskRow, answer: Answer) -> None:
        result = decode(answer.result or "null", numbers=Numbers.LITERAL)
        if answer.finding is Finding.FAILED and answer.error is not None:
            self._decide(task, "FAILED", error=error_of(answer.error))
        elif answer.finding is Finding.DONE and task.open_step is not None:
            self._decide(task, "CONTINUE", step={"name": task.open_step, "result": result})
        elif answer.finding is Finding.DONE:
            self._decide(task, "SUCCEEDED", result=result)

    def _retry(self, task: TaskRow) -> None:
        if task.stopped_state(self._store.now()) is not None:
            # RETRY ends a task that was canceled or is past its deadline, so no limit of retries applies.
            self._decide(task, "RETRY")
        elif self._retries[task.task_id, task.open_step] < RETRIES_MAX and not self._has_canceled_ancestor(task):
            self._retries[task.task_id, task.open_step] += 1
            self._decide(task, "RETRY")
        else:
            self._given_up.add((task.task_id, task.revision))

    def _has_canceled_ancestor(self, task: TaskRow) -> bool:
        while task.parent_task_id is not None:
            task = self._store.tasks[task.parent_task_id]
            if task.state is TaskState.CANCELED or task.cancel_requested:
                return True
        return False

    def _retry_by_policy(self, task: TaskRow) -> None:
        may_retry = task.retry["mode"] == "SAFE" and task.attempts < task.max_attempts
        # RETRY ends a canceled or expired task.
        if may_retry or task.stopped_state(self._store.now()) is not None:
            self._decide(task, "RETRY")
        else:
            self._decide(task, "FAILED", error=NO_RETRIES_LEFT)

    def _decide(self, task: TaskRow, decision: str, **members: object) -> None:
        document = {"revision": str(task.revision), "decision": decision, **members}
        self._store.reconcile(task.task_id, document, is_automatic=True)


def _wait(awaitable: Awaitable[object], task: OfferedTask) -> object:
    if not is_in_event_loop():
        return wait_in_lasting_loop(awaitable, task)
    with ThreadPoolExecutor(1) as thread:  # The test is a coroutine, and this call blocks its loop.
        return thread.submit(copy_context().run, wait_in_lasting_loop, awaitable, task).result()
