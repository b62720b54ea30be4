"""Calls the reconcile function that an inquiry asks for, in a thread of its own, and builds the answer.

A function that hangs therefore takes no slot, and delays no other task. If the function raises Fail, the finding is
FAILED. Any other exception gives UNDECIDED, and the task stays UNKNOWN.

An async reconcile function must run in its task's event loop, because async clients work only where they connected.
"""

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext, suppress
from functools import partial

from orbit_sdk.encoding.values import marked
from orbit_sdk.errors import ConfigError, OrbitError
from orbit_sdk.worker.databases.django_connections import DatabaseThreads, fresh_connections, is_in_a_django_project
from orbit_sdk.worker.handling.context import Context, OfferedTask
from orbit_sdk.worker.handling.handlers import Handler, Handlers, RunIn
from orbit_sdk.worker.outcomes import Fail, failure, report_of_exception, report_of_result
from orbit_sdk.worker.running.execution import release_locals
from orbit_sdk.worker.running.lasting_loop import lasting_loop
from orbit_sdk.worker.running.runners import CoroutineLoop
from orbit_sdk.worker.session.inquiries import Inquiries, Inquiry
from orbit_sdk.worker.workflows.publishing import ChildPublisher
from orbit_sdk.worker.workflows.reconciling import Answer, Done, Finding, InvalidAnswer, NotDone, checked_answer
from orbit_sdk.worker.workflows.step_options import recorded_call
from orbit_sdk.worker.workflows.step_values import recorded_form

Wait = Callable[[Awaitable[object], OfferedTask], object]  # runs an async reconcile function to its end

# Python cannot end a thread, so these limit the threads of calls that hang.
CALLS_PER_TASK_MAX = 2
CALLS_PER_HANDLER_MAX = 16


def find_answer(
    inquiry: Inquiry,
    handler: Handler | None,
    wait: Wait,
    *,
    with_traceback: bool,
    publisher: ChildPublisher | None = None,
) -> Answer:
    task = OfferedTask(inquiry.task)
    task.sensitive |= handler is not None and handler.sensitive
    # Only an atomic task's inquiry gets a publisher, to submit the children that its completion record lists.
    context = Context(
        attempt_id=inquiry.attempt_id,
        fencing_token=inquiry.fencing_token,
        task=task,
        publisher=publisher if inquiry.kind == "ATOMIC" else None,
    )
    with task.masking():
        return _find_answer(inquiry, context, handler, wait, with_traceback)


def _find_answer(
    inquiry: Inquiry, context: Context, handler: Handler | None, wait: Wait, with_traceback: bool
) -> Answer:
    task = context.task
    try:
        function = _bound_function(inquiry, handler, context)
        # Only a step's inquiry has a `call`. A task's reconcile function is already wrapped in its middleware.
        with nullcontext() if inquiry.call is None else _middleware_of_step(handler, context):
            return_value = function()
            if inspect.isawaitable(return_value):
                return_value = wait(return_value, task)
        return _answer_of(checked_answer(return_value, function), is_step=inquiry.call is not None)
    except InvalidAnswer as error:  # Its traceback has none of the user's code.
        context.log.warning("%s stays UNKNOWN: %s", task.handler, error)
        return Answer(Finding.UNDECIDED, error=report_of_exception(error, asked_to_stop=False, with_traceback=False))
    except BaseException as error:
        report = report_of_exception(error, asked_to_stop=False, with_traceback=with_traceback)
        if not isinstance(error, Fail):
            context.log.warning("reconciling %s raised %s", task.handler, type(error).__name__, exc_info=error)
        release_locals(error)
        finding = Finding.FAILED if isinstance(error, Fail) else Finding.UNDECIDED
        return Answer(finding, error=report)


def wait_in_lasting_loop(awaitable: Awaitable[object], task: OfferedTask) -> object:
    """Run a Django task's async reconcile function, and return its result.

    The async ORM uses this thread's connections.
    """

    async def call() -> object:
        return await awaitable

    if is_in_a_django_project():
        return lasting_loop.run_with_django(call, task)
    return lasting_loop.run(call, task)


def _bound_function(inquiry: Inquiry, handler: Handler | None, context: Context) -> Callable[[], object]:
    if inquiry.call is not None:
        return recorded_call(inquiry.call)
    reconciler = None if handler is None else handler.reconciler
    # After a deploy, the handler may have other options than the attempt had.
    if handler is None or reconciler is None or inquiry.kind != reconciler.kind:
        option = "atomic" if inquiry.kind == "ATOMIC" else "reconcile"
        raise ConfigError(f"on this worker, {context.task.handler} does not have the option {option}")
    # `checked_payload` would raise Fail for an invalid payload, which would count as the finding FAILED.
    payload = context.task.payload if handler.reader is None else handler.reader(context.task.payload)
    return partial(reconciler.function, context, payload)


@contextmanager
def _middleware_of_step(handler: Handler | None, context: Context) -> Iterator[None]:
    """Enter the task's middleware, as around the step itself. It may select the tenant in whose data to look.

    A Fail that the block has not raised says nothing about the work, so it becomes an OrbitError.
    """
    if handler is None or handler.middleware is None:
        yield
        return
    own_failure: Fail | None = None
    try:
        with handler.middleware(context, context.task.payload):
            try:
                yield
            except Fail as failure:
                own_failure = failure
                raise
    except Fail as failure:
        if failure is own_failure:
            raise
        raise OrbitError(f"the step cannot be reconciled: {failure}") from failure


def _answer_of(return_value: Done | NotDone | None, *, is_step: bool) -> Answer:
    if return_value is None:
        return Answer(Finding.UNDECIDED)
    if isinstance(return_value, NotDone):
        return Answer(Finding.NOT_DONE)
    # A step's result must have the JSON form in which the step itself would have recorded it.
    result = marked(recorded_form(return_value.result)) if is_step else return_value.result
    report = report_of_result(result)
    if report.outcome != "SUCCEEDED":  # The work is done, so the task must not fail.
        return Answer(Finding.UNDECIDED, error=report)
    return Answer(Finding.DONE, result=report.result)


class InquiryThreads:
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
        """Start a thread for each inquiry that the protocol has accepted since the last call."""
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
