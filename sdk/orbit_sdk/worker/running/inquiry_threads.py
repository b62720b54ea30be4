"""Gives each inquiry a thread, so that a reconcile function that hangs takes no slot and delays no other task.

An async reconcile function must run in its task's event loop, because async clients work only where they connected.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial

from orbit_sdk.worker.databases.django_connections import DatabaseThreads, fresh_connections, is_in_a_django_project
from orbit_sdk.worker.handling.context import OfferedTask
from orbit_sdk.worker.handling.handlers import Handlers, RunIn
from orbit_sdk.worker.outcomes import failure
from orbit_sdk.worker.running.answering import find_answer, wait_in_lasting_loop
from orbit_sdk.worker.running.executors import CoroutineLoop
from orbit_sdk.worker.session.inquiries import Inquiries, Inquiry
from orbit_sdk.worker.workflows.publishing import ChildPublisher
from orbit_sdk.worker.workflows.reconciling import Answer, Finding

# Python cannot end a thread, so these limit the threads of calls that hang.
CALLS_PER_TASK_MAX = 2
CALLS_PER_HANDLER_MAX = 16


class InquiryThreads:
    """It belongs to the connection's loop."""

    def __init__(
        self,
        inquiries: Inquiries,
        handlers: Handlers,
        coroutines: CoroutineLoop,
        on_answer: Callable[[], None],
        with_traceback: bool,
        publisher: ChildPublisher,
    ) -> None:
        self._inquiries = inquiries
        self._handlers = handlers
        self._coroutines = coroutines
        self._on_answer = on_answer
        self._with_traceback = with_traceback
        self._publisher = publisher
        self._database_threads = DatabaseThreads()
        self._loop = asyncio.get_running_loop()
        self._running: set[Inquiry] = set()

    def start_taken(self) -> None:
        while self._inquiries.taken:
            self._start(self._inquiries.taken.popleft())

    def _start(self, inquiry: Inquiry) -> None:
        limit = self._reached_limit(inquiry)
        if limit is not None:
            self._decline(inquiry, "RECONCILE_STUCK", f"{limit} earlier calls of the function have not returned")
            return
        self._running.add(inquiry)
        try:
            threading.Thread(target=self._call, args=(inquiry,), name="orbit-reconcile", daemon=True).start()
        except RuntimeError as error:
            self._decline(inquiry, "THREAD_NOT_STARTED", f"the thread for the function did not start: {error}")

    def _reached_limit(self, inquiry: Inquiry) -> int | None:
        calls_for_task = sum(other.task["task_id"] == inquiry.task["task_id"] for other in self._running)
        if calls_for_task >= CALLS_PER_TASK_MAX:
            return CALLS_PER_TASK_MAX
        calls_for_handler = sum(other.task["handler"] == inquiry.task["handler"] for other in self._running)
        if calls_for_handler >= CALLS_PER_HANDLER_MAX:
            return CALLS_PER_HANDLER_MAX
        return None

    def _decline(self, inquiry: Inquiry, code: str, message: str) -> None:
        self._end(inquiry, Answer(Finding.UNDECIDED, error=failure(code, message, retryable=True)))

    def _end(self, inquiry: Inquiry, answer: Answer) -> None:
        self._running.discard(inquiry)
        self._inquiries.answer(inquiry, answer)
        self._on_answer()

    # -- In the inquiry's thread

    def _call(self, inquiry: Inquiry) -> None:
        handler = self._handlers.get(inquiry.task["handler"], inquiry.task["handler_version"])
        is_coroutine = handler is not None and handler.run_in is RunIn.COROUTINE
        wait: Callable[[Awaitable[object], OfferedTask], object]
        if is_in_a_django_project() and not is_coroutine:
            wait = wait_in_lasting_loop
        else:
            wait = partial(self._wait_in_coroutine_loop, inquiry)
        with fresh_connections():
            answer = find_answer(inquiry, handler, wait, with_traceback=self._with_traceback, publisher=self._publisher)
            with suppress(RuntimeError):  # The worker has stopped, and Orbit will ask another one.
                # The answer is sent before the block ends, because closing a connection can block.
                self._loop.call_soon_threadsafe(self._end, inquiry, answer)

    def _wait_in_coroutine_loop(self, inquiry: Inquiry, awaitable: Awaitable[object], _task: OfferedTask) -> object:
        outcome: Future[object] = Future()

        async def call() -> None:
            # The function's `sync_to_async` calls get a thread, and so database connections, of their own.
            async with self._database_threads.own_thread():
                try:
                    outcome.set_result(await awaitable)
                except BaseException as error:
                    outcome.set_exception(error)

        # `submit` starts the coroutine loop on first use, without a lock. So only the connection's loop may call it.
        self._loop.call_soon_threadsafe(lambda: self._coroutines.submit(inquiry.inquiry_id, call()))
        return outcome.result()
