"""Passes an attempt's scope on to the code that it hands to other threads and processes.

Unlike asyncio and asgiref, threads and pools do not pass context variables on, and they have no hooks. So they are
patched, once, when an attempt first has something to pass on.

| The code runs in          | It gets                                          |
|---------------------------|--------------------------------------------------|
| a thread pool             | the whole scope, with the tenant activated       |
| a new thread, a callback  | the atomic work, and the tenant for its calls    |
| a process pool            | the tenant for its calls                         |

Only a thread pool's function activates the tenant. The project's middleware may make queries, and the other threads
include those that libraries start for themselves.
"""

import concurrent.futures
import inspect
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache, partial, wraps
from types import MethodType
from typing import Any
lazy from concurrent.futures import ProcessPoolExecutor
lazy from multiprocessing.pool import Pool, ThreadPool

from orbit_sdk.models.scope_values import EMPTY, Scope, current_scope

type Function = Callable[..., Any]

# The methods of `multiprocessing`'s pools that take functions. `apply` calls `apply_async`.
_POOL_METHODS = ("apply_async", "map", "map_async", "starmap", "starmap_async", "imap", "imap_unordered")


@cache
def follow_into_executors() -> None:
    original: Callable[..., Future[Any]] = ThreadPoolExecutor.submit
    pickling_pool = concurrent.futures.InterpreterPoolExecutor  # It cannot pickle a wrapped function.

    @wraps(original)
    def submit(pool: ThreadPoolExecutor, function: Function, /, *args: Any, **kwargs: Any) -> Future[Any]:
        if current_scope.get() is EMPTY:
            return original(pool, function, *args, **kwargs)
        if not isinstance(pool, pickling_pool):
            function = _for_thread_pool(function)
        with current_scope.set(EMPTY):  # A thread that the pool starts here also serves other attempts.
            return original(pool, function, *args, **kwargs)

    ThreadPoolExecutor.submit = submit  # type: ignore[method-assign,assignment]


@cache
def follow_everywhere() -> None:
    """Patch the other ways to hand code on. Only atomic work, tenants and workflows need that."""
    start, add_done_callback = threading.Thread.start, Future.add_done_callback
    submit: Callable[..., Future[Any]] = ProcessPoolExecutor.submit

    @wraps(start)
    def start_in_scope(thread: threading.Thread) -> None:
        if _has_work_or_tenants():
            # A timer makes one call for its creator. Any other thread may go on to serve other tasks.
            may_be_shared = type(thread) is not threading.Timer
            run = _for_thread(thread.run, may_be_shared=may_be_shared)
            # It must stay a method, because Sentry's own patch calls its function with the thread.
            thread.run = MethodType(lambda thread: run(), thread)  # type: ignore[method-assign]
        start(thread)

    @wraps(add_done_callback)
    def add_callback_in_scope(future: Future[Any], fn: Function) -> None:
        add_done_callback(future, _for_thread(fn, may_be_shared=False) if _has_work_or_tenants() else fn)

    @wraps(submit)
    def submit_in_scope(pool: ProcessPoolExecutor, function: Function, /, *args: Any, **kwargs: Any) -> Future[Any]:
        return submit(pool, _for_process(function), *args, **kwargs)

    threading.Thread.start = start_in_scope  # type: ignore[method-assign,assignment]
    Future.add_done_callback = add_callback_in_scope  # type: ignore[method-assign,assignment]
    ProcessPoolExecutor.submit = submit_in_scope  # type: ignore[method-assign,assignment]
    for name in _POOL_METHODS:
        setattr(Pool, name, _pool_method_in_scope(getattr(Pool, name)))


def _pool_method_in_scope(method: Function) -> Function:
    signature = inspect.signature(method)

    @wraps(method)
    def call(pool: Pool, /, *args: Any, **kwargs: Any) -> Any:
        bound = signature.bind(pool, *args, **kwargs)
        given = bound.arguments
        # Even an empty scope is passed on, to replace that of the attempt which started the pool's threads.
        given["func"] = (_for_thread_pool if isinstance(pool, ThreadPool) else _for_process)(given["func"])
        for name in ("callback", "error_callback"):
            if given.get(name) is not None:
                given[name] = _for_thread(given[name], may_be_shared=False)
        return method(*bound.args, **bound.kwargs)

    return call


def _has_work_or_tenants() -> bool:
    scope = current_scope.get()
    return scope.write_guard is not None or scope.tenancy is not None


def _for_thread_pool(function: Function) -> Function:
    scope = _with_active_tenant().for_new_branch()
    if scope.workflow_caller is not None:
        scope = scope._replace(pool_calls=(*scope.pool_calls, object()))
    in_scope = partial(_call_with, scope._asdict(), function)
    if scope.tenancy is None or scope.default_tenant is None or scope.has_outlived_task:
        return in_scope
    activate = partial(scope.tenancy.activated, scope.default_tenant)

    def call(*args: Any, **kwargs: Any) -> Any:
        # The activation runs outside the scope. Inside, a pool that it uses would activate the tenant again.
        with current_scope.set(EMPTY), activate():
            return in_scope(*args, **kwargs)

    return call


def _for_thread(function: Function, *, may_be_shared: bool) -> Function:
    scope = _with_active_tenant()
    # The other values are left out, because they would apply for as long as the thread runs.
    values = {
        "write_guard": scope.write_guard,
        "defer_child": scope.defer_child,
        "tenancy": scope.tenancy,
        "default_tenant": scope.default_tenant,
        "is_in_shareable_thread": may_be_shared or scope.is_in_shareable_thread,
    }
    return partial(_call_with, values, function)


def _for_process(function: Function) -> Function:
    scope = _with_active_tenant()
    if scope.tenancy is None or scope.has_outlived_task:
        return function
    return partial(_call_with, {"default_tenant": scope.default_tenant, "is_in_shareable_thread": False}, function)


def _with_active_tenant() -> Scope:
    """Return the current scope, whose default tenant is the one that the caller has at this moment."""
    scope = current_scope.get()
    if scope.tenancy is None:
        return scope
    with current_scope.set(EMPTY):  # The project's function may use a pool itself.
        active = scope.tenancy.active()
    if active is not None:
        return scope._replace(default_tenant=active, is_in_shareable_thread=False)
    return scope._replace(default_tenant=scope.default_tenant or scope.tenancy.of_task)


def _call_with(values: Mapping[str, Any], function: Function, /, *args: Any, **kwargs: Any) -> Any:
    with current_scope.set(current_scope.get()._replace(**values)):
        return function(*args, **kwargs)
