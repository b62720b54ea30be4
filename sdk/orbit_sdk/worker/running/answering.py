"""Calls the reconcile function that an inquiry asks for, and turns its result or exception into an answer.

If the function raises Fail, the finding is FAILED. Any other exception gives UNDECIDED, and the task stays UNKNOWN.
"""

import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial

from orbit_sdk.encoding.values import marked
from orbit_sdk.errors import ConfigError, OrbitError
from orbit_sdk.worker.databases.django_connections import is_in_a_django_project
from orbit_sdk.worker.handling.context import Context, OfferedTask
from orbit_sdk.worker.handling.handlers import Handler
from orbit_sdk.worker.outcomes import Fail, report_of_exception, report_of_result
from orbit_sdk.worker.running.frames import release_locals
from orbit_sdk.worker.running.lasting_loop import lasting_loop
from orbit_sdk.worker.session.inquiries import Inquiry
from orbit_sdk.worker.workflows.publishing import ChildPublisher
from orbit_sdk.worker.workflows.reconciling import Answer, Done, Finding, InvalidAnswer, NotDone, checked_answer
from orbit_sdk.worker.workflows.step_reconciling import recorded_call
from orbit_sdk.worker.workflows.step_values import recorded_form

Wait = Callable[[Awaitable[object], OfferedTask], object]


def find_answer(
    inquiry: Inquiry,
    handler: Handler | None,
    wait: Wait,
    *,
    with_traceback: bool,
    publisher: ChildPublisher | None = None,
) -> Answer:
    """Never raises."""
    task = OfferedTask(inquiry.task)
    task.sensitive |= handler is not None and handler.sensitive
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
        # A task's own reconcile function is already wrapped in its middleware.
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
    """The async ORM uses this thread's connections."""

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
