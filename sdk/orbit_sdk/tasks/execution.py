"""Runs the function of a Django task or an App task as one of the worker's handlers."""

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pkgutil import resolve_name
from typing import Any

from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.errors import ConfigError, OrbitError
from orbit_sdk.models import workflow_calls
from orbit_sdk.tasks.hangs import reporting_a_hang
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.worker.databases.django_connections import is_in_a_django_project
from orbit_sdk.worker.databases.guard import waiting_for_database
from orbit_sdk.worker.handling.atomic import find_completion, require_records
from orbit_sdk.worker.handling.child_calls import has_separate_transaction
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.handling.handlers import EnterMiddleware, Handlers
from orbit_sdk.worker.outcomes import (
    Cancelled,
    Died,
    Fail,
    HandlerExit,
    Retry,
    Suspended,
    Unknown,
    leaves_of,
    prevailing_snooze,
)
from orbit_sdk.worker.running.django_project import load_django_project
from orbit_sdk.worker.running.execution import as_workflow
from orbit_sdk.worker.running.lasting_loop import lasting_loop
from orbit_sdk.worker.workflows.reconciling import Done, checked_answer
lazy from orbit_sdk.worker.running.processes import PreparedCall

HandlerFunction = Callable[[Context, Any], Any]
Middleware = Callable[[Any], Any]  # takes the task's context, and returns a context manager


@contextmanager
def attempt(
    ctx: Context,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    options: TaskOptions,
    middleware: Sequence[Middleware],
    task_context: Any = None,
) -> Iterator[None]:
    """Wrap the call of a task's function in its middleware, and note whether a failure may be retried.

    Middleware cannot suppress an exception, because the task would succeed without a result. Nor can it replace
    Unknown: another error could get the task retried, although its work may be done.
    """
    ctx.args, ctx.kwargs = list(args), dict(kwargs)
    ctx._step_retry, ctx._retry_on = options.step_retry, options.retry_on
    ctx._retry_requested = False
    task_error: BaseException | None = None
    has_returned = False
    try:
        # What a workflow enqueues gets idempotency keys, so that a later attempt does not enqueue it again. The
        # middleware is no part of the workflow, so what it enqueues gets none.
        with workflow_calls.unkeyed(), ExitStack() as entered:
            for factory in middleware:
                entered.enter_context(_Unsuppressed(factory(task_context or ctx)))
            # The task's coroutines and threads cannot see this thread's transaction.
            ctx._has_middleware_transaction = bool(middleware) and has_separate_transaction()
            try:
                with (
                    reporting_a_hang(ctx),
                    waiting_for_database(lambda: ctx.cancel_reason is not None, ctx.task.attempt_timeout_ms),
                ):
                    with as_workflow(ctx, when=bool(options.steps)):
                        yield
                    has_returned = True
            except BaseException as error:
                task_error = error
                # Otherwise the middleware exits normally, and the exception is raised at the end of this function.
                if _is_shown_to_middleware(error, options):
                    raise
    except BaseException as error:
        replaces_unknown = task_error is not None and task_error is not error and is_unknown(task_error)
        if not replaces_unknown:
            ctx._may_retry &= _is_retried(error, options.retry_on)
            # A middleware that fails after the function has returned must not repeat the finished work.
            ctx._retry_requested = not has_returned and _requests_retry(error, options.retry_on or ())
            raise
        ctx.log.error("a middleware raised %s", type(error).__name__, exc_info=error)
    if task_error is not None:  # It is a wait that the middleware has not seen, or an Unknown that it has replaced.
        raise task_error


def _is_shown_to_middleware(error: BaseException, options: TaskOptions) -> bool:
    """Of the waits, middleware sees only the snooze of a task without steps.

    A snooze says that the attempt has had no effect, so a middleware's transaction must roll back. But a task with
    steps must keep the writes of its recorded steps, which will not run again.
    """
    if not is_suspension(error):
        return True
    if options.steps:
        return False
    return bool(prevailing_snooze(leaves_of(error)))


@dataclass(frozen=True)
class _Unsuppressed:
    manager: Any

    def __enter__(self) -> None:
        self.manager.__enter__()

    def __exit__(self, *exception: object) -> None:
        self.manager.__exit__(*exception)


def require_explicit_retry(ctx: Context, error: BaseException) -> None:
    """Keep `retry_on` from causing a retry in the mode ON_REQUEST, so that only `Retry` does."""
    ctx._retry_requested &= _requests_retry(error, retry_on=())


def is_suspension(error: BaseException) -> bool:
    return all(isinstance(leaf, Suspended) for leaf in leaves_of(error))


def is_simulated_crash(error: BaseException) -> bool:
    return any(isinstance(leaf, Died) for leaf in leaves_of(error))


def is_unknown(error: BaseException) -> bool:
    return any(isinstance(leaf, Unknown) for leaf in leaves_of(error))


def _is_retried(error: BaseException, retry_on: tuple[type[BaseException], ...] | None) -> bool:
    """Whether `retry_on` allows a retry, in any retry mode.

    It does not restrict a wait, a cancel, or a `HandlerExit` such as `Retry`, with which a task sets its own outcome.
    """
    if retry_on is None or isinstance(error, retry_on):
        return True
    return all(isinstance(leaf, (HandlerExit, Cancelled, Suspended, *retry_on)) for leaf in leaves_of(error))


def _requests_retry(error: BaseException, retry_on: tuple[type[BaseException], ...]) -> bool:
    """Whether the error causes a retry in the mode ON_REQUEST."""
    if isinstance(error, HandlerExit | Cancelled):
        return isinstance(error, Retry)
    # A group counts as one exception if `retry_on` lists the group's own class.
    if isinstance(error, BaseExceptionGroup) and not issubclass(type(error), retry_on):
        return all(is_suspension(member) or _requests_retry(member, retry_on) for member in error.exceptions)
    return isinstance(error, retry_on)


def load_middleware(given: object, setting: str) -> list[Middleware]:
    if not isinstance(given, list | tuple):
        raise ConfigError(f"{setting} must be a list of dotted paths, not {given!r}")
    return [_load(item, f"{setting}[{number}]") for number, item in enumerate(given)]


def _load(item: object, setting: str) -> Middleware:
    try:
        factory: Any = resolve_name(item) if isinstance(item, str) else item
    except (ImportError, AttributeError, ValueError) as error:
        raise ConfigError(f"{setting}: {item!r} cannot be imported: {error}") from error
    if (problem := _validation_error(factory)) is not None:
        raise ConfigError(f"{setting}: {item!r} {problem}")
    takes_context = _takes_context(factory)

    def middleware(context: Any) -> Any:
        manager = factory(context) if takes_context else factory()
        if not (hasattr(manager, "__enter__") and hasattr(manager, "__exit__")):  # Only a call can show this.
            advice = "decorate a generator function with @contextmanager"
            raise ConfigError(f"{setting}: {item!r} returned {type(manager).__name__}, not a context manager: {advice}")
        return manager

    return middleware


def _validation_error(factory: Any) -> str | None:
    if not callable(factory):
        return "must be a function or a class that returns a context manager"
    function = inspect.unwrap(factory)
    if inspect.isasyncgenfunction(function) or inspect.iscoroutinefunction(function):
        return "must not be asynchronous: a plain context manager also wraps async tasks"
    if inspect.isgeneratorfunction(factory):
        return "must be decorated with @contextmanager"
    if inspect.isclass(factory) and not (hasattr(factory, "__enter__") and hasattr(factory, "__exit__")):
        return "must have the methods __enter__ and __exit__"
    arguments = [None] if _takes_context(factory) else []
    try:
        signature_of(factory).bind(*arguments)
    except TypeError:
        return "must take one argument, the task's context, or none"
    return None


def _takes_context(factory: Any) -> bool:
    """Only a required first parameter gets the context, so that a library's context manager works as it is."""
    first = next(iter(signature_of(factory).parameters.values()), None)
    # The kinds up to VAR_POSITIONAL (`*args`) accept a positional argument.
    return first is not None and first.kind <= first.VAR_POSITIONAL and first.default is first.empty


def register(
    handlers: Handlers,
    function: HandlerFunction,
    *,
    name: str,
    version: str,
    options: TaskOptions,
    load: Callable[[], HandlerFunction],
    reconcile: HandlerFunction | None = None,
    middleware: EnterMiddleware | None = None,
) -> None:
    """Add a task's handler under its name and its aliases.

    `load` is a picklable function that returns the same handler, for use in a child process.
    """
    is_process, has_steps = bool(options.process), bool(options.steps)
    # `handlers.add` rejects a coroutine function with `process=True`, and would not recognize a wrapped one.
    if is_process and not inspect.iscoroutinefunction(function):
        function = _ProcessHandler(function, load)
    if options.atomic:
        require_records()
        reconcile = partial(find_completion, options.atomic)  # The completion record shows whether it committed.
    for handler_name in (name, *(options.aliases or ())):
        if handlers.get(handler_name, version) is not None:
            raise ConfigError(
                f"task {name!r}: {handler_name!r} is already registered, as a task's name or in its aliases"
            )
        handlers.add(
            function,
            name=handler_name,
            version=version,
            process=is_process,
            steps=has_steps,
            atomic=bool(options.atomic),
            sensitive=bool(options.sensitive),
            reconcile=reconcile,
            reconcile_after=options.reconcile_after,
            middleware=middleware,
        )


def reconciler(
    function: Callable[..., object],
    enter_attempt: EnterMiddleware,
    convert: Callable[[object], object],
) -> HandlerFunction:
    """Wrap a reconcile function for the worker. `convert` prepares its result.

    Only the function's own Fail means that the work failed. Another one, as for an invalid payload, becomes an
    OrbitError, which leaves the task UNKNOWN.
    """

    def ask(ctx: Context, payload: Any) -> object:
        own_failure: Fail | None = None
        try:
            with enter_attempt(ctx, payload):
                try:
                    answer = _awaited(function(*ctx.args, **ctx.kwargs), ctx)
                except Fail as failure:
                    own_failure = failure
                    raise
            return Done(convert(answer.result)) if isinstance(answer, Done) else checked_answer(answer, function)
        except Fail as failure:
            if failure is own_failure:
                raise
            raise OrbitError(f"the task cannot be reconciled: {failure}") from failure

    return ask


def _awaited(answer: object, ctx: Context) -> object:
    if not inspect.isawaitable(answer):
        return answer

    async def wait() -> object:
        return await answer

    run = lasting_loop.run_with_django if is_in_a_django_project() else lasting_loop.run
    return run(wait, ctx.task)


@dataclass(frozen=True)
class _ProcessHandler:
    """With `process=True`, a child process gets only `load`, because a decorated function cannot be pickled."""

    function: HandlerFunction
    load: Callable[[], HandlerFunction]

    def __call__(self, ctx: Context, payload: Any) -> Any:
        return self.function(ctx, payload)

    def __reduce__(self) -> tuple[Any, ...]:
        return _in_child, (self.load, is_in_a_django_project())


def _in_child(load: Callable[[], HandlerFunction], needs_django: bool) -> PreparedCall:
    return PreparedCall(partial(_load_in_child, load, needs_django))


def _load_in_child(load: Callable[[], HandlerFunction], needs_django: bool) -> HandlerFunction:
    try:
        if needs_django and not is_in_a_django_project():
            load_django_project()
        return load()
    except Exception as error:
        reason = f"the task cannot be loaded in its process: {type(error).__name__}: {error}"
        raise Fail("HANDLER_NOT_LOADED", reason, retryable=True) from error
