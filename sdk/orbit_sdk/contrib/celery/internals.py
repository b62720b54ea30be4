"""Everything that relies on names or behavior that Celery, kombu and billiard do not document.

An upgrade of those libraries can remove a private name, so the tables at the top are checked at startup.
`require` refuses to start if a name is missing, and `expect` only warns.
"""

import os
import threading
import warnings
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import cache, cached_property, partial
from typing import Any

import billiard
import celery
from celery import Celery, Task, _state, signals
from celery.app import annotations, trace
from celery.app.task import Context
from celery.backends.base import Backend
from celery.canvas import Signature
from celery.fixups.django import DjangoFixup
from celery.result import AsyncResult
from celery.worker.request import Request
from kombu import Connection, pools
from kombu.resource import Resource

from orbit_sdk.worker.internals.checking import Names, expect, problems_in, require
from orbit_sdk.worker.internals.python import members_of

Around = Callable[[Callable[[], Any]], Any]  # gets a call, and makes it or replaces it
Interceptor = Callable[..., Any]  # gets a method of a result backend, followed by the arguments of its call

_DEFAULT_CONTROL = "celery.app.control:Control"
_around: ContextVar[Around] = ContextVar("orbit_celery_around")
_hidden_methods: ContextVar[tuple[str, ...]] = ContextVar("orbit_celery_hidden_methods", default=())
_interceptors: ContextVar[dict[tuple[int, str], Interceptor]] = ContextVar("orbit_celery_interceptors")
_deferred_errbacks: ContextVar[list[Callable[[], object]]] = ContextVar("orbit_celery_deferred_errbacks")
_installing = threading.Lock()

# The names without which the integration cannot be installed in any process.
INSTALLATION_NAMES = (
    Names("celery._state", ("_get_active_apps",)),
    Names("celery.app.task:Task", ("annotate",)),
    Names("celery.canvas", ("_chain", "barrier")),
    Names("kombu.pools:connections", ("create",)),
    Names("kombu.pools:producers", ("create",)),
)
_WORKER_NAMES = (
    Names("celery._state", ("_announce_app_finalized", "_set_task_join_will_block")),
    Names("celery.app.trace", ("build_tracer", "setup_worker_optimizations", "task_has_custom")),
    Names("celery.worker.request:Request", ("request_dict",)),
)
# `Controller` overrides or calls these.
_WORKER_HOOKS = ("Blueprint", "install_platform_tweaks", "on_before_init", "on_close", "on_consumer_ready", "on_start")
_WORKER_CLASS = Names("celery.apps.worker:Worker", _WORKER_HOOKS)
# A given process may never use these, so a missing one causes only a warning.
_OTHER_NAMES = (
    Names("celery._state", ("_get_current_app",)),
    Names("celery.app.annotations", ("_first_match", "_first_match_any")),
    Names("celery.app.base:Celery", ("control_cls", "subclass_with_self")),
    Names("celery.app.task:Task", ("request_stack",)),
    Names("celery.app.trace", ("LOG_RECEIVED",)),
    Names("celery.backends.base:Backend", ("_call_task_errbacks",)),
    Names("celery.backends.base:KeyValueStoreBackend", ("_store_result",)),
    Names("celery.fixups.django:DjangoFixup", ("worker_fixup",)),
    Names("celery.fixups.django:DjangoWorkerFixup", ("install", "validate_models")),
    Names("celery.result:EagerResult", ("_cache",)),  # On `AsyncResult`, only an instance has it.
    Names("celery.signals:task_received", ("receivers",)),
    Names("kombu.connection:ConnectionPool", ("_add_when_empty", "_resource"), lambda kind: kind(None, limit=0)),
    Names("kombu.transport.virtual:Channel", ("_lookup", "_purge", "_size")),
)


def check_project() -> None:
    expect(_project_names())


def check_worker() -> None:
    require(_WORKER_NAMES)
    expect([_WORKER_CLASS])


def library_problems() -> list[str]:
    """List missing names and an unsupported Celery version, for the system check.

    pip enforces the version only if the SDK was installed with its extra for Celery.
    """
    problems = problems_in([*_project_names(), *_WORKER_NAMES, _WORKER_CLASS])
    if not (5, 7) <= celery.VERSION[:3] < (6,):
        problems.append(f"celery {celery.__version__} is outside the supported range, >=5.7,<6")
    return problems


def _project_names() -> Iterator[Names]:
    yield from _OTHER_NAMES
    if apps := all_apps():  # Creating an app to check would have side effects.
        yield Names("celery.app.base:Celery", ("_fixups", "_tasks"), lambda kind: apps[0])


def canvas_classes() -> tuple[type[Signature], ...]:
    """Return the classes of chains, groups and chords. The operator `|` creates `_chain`, the base of `chain`."""
    return celery.canvas._chain, celery.group, celery.chord


def is_barrier(callback: object) -> bool:
    """Whether the callback is the one with which a group counts its finished members."""
    return isinstance(callback, celery.canvas.barrier)


def clear_cache(result: AsyncResult) -> None:
    """Make the object forget the outcome that it has received."""
    result._cache = None


# -- Apps


def all_apps() -> list[Celery]:
    return members_of(_state._get_active_apps())


def current_app() -> Celery:
    return _state._get_current_app()


def is_fallback(app: Celery) -> bool:
    """Return whether this is the app that Celery creates if the current one is asked for before any exists."""
    return app.main == "default" and not app.set_as_current and not app._fixups


def registered_task(app: Celery, name: str) -> Task | None:
    """Find a task without finalizing the app, as `app.tasks` would."""
    return app._tasks.get(name)


def let_pools_grow(transport: str) -> None:
    """Make kombu's pools for this transport grow when no producer or connection is free.

    Waiting could deadlock: the threads that use them may be waiting for a database connection or a lock that the caller
    has. `broker_pool_limit = 0` would build a producer and a connection for every message, also for other brokers.
    """

    def create(original: Callable[..., Resource], connection: Connection, limit: int) -> Resource:
        pool = original(connection, limit)
        if connection.transport_cls == transport:
            # A non-blocking `acquire` calls `_add_when_empty` if nothing is free. Unlike kombu's, ours has no limit.
            acquire = pool.acquire
            pool.acquire = lambda block=False, timeout=None: acquire(block=False)
            pool._add_when_empty = lambda: pool._resource.put_nowait(pool.new())
        return pool

    for group in (pools.connections, pools.producers):
        group.create = partial(create, group.create)


def fail_creation(worker: Any, error: Exception) -> None:
    """Make the worker's constructor raise `error`. Celery only logs an exception from a receiver of `worker_init`."""

    def fail(**options: object) -> None:
        raise error

    worker.Blueprint = fail


def replace_default_control(path: str) -> None:
    """Make the class at `path` provide `app.control`, in every app that has not chosen its own."""
    Celery.control_cls = path
    for app in all_apps():
        if app.control_cls == _DEFAULT_CONTROL:
            app.control_cls = path
            vars(app).pop("control", None)


def choose_worker_class(path_for: Callable[[Celery], str | None]) -> None:
    """Let `path_for` name the class `app.Worker`, which has no setting. None selects Celery's own."""

    def worker_class(app: Celery) -> Any:
        return app.subclass_with_self(path_for(app) or "celery.apps.worker:Worker")

    Celery.Worker = cached_property(worker_class)
    Celery.Worker.__set_name__(Celery, "Worker")  # Python calls this itself only in a class body.


def import_tasks(app: Celery) -> None:
    """Import a worker's modules, but keep Celery from setting Django up and checking it again."""
    for any_app in all_apps():  # In Celery 5.3, a fixup (its Django integration) also reacts to other apps' imports.
        for fixup in _django_fixups(any_app):
            fixup.validate_models = lambda: None
    app.loader.import_default_modules()


def adopt_shared_tasks(app: Celery) -> None:
    """Add to the app the shared tasks that were defined after it was finalized.

    An app copies such tasks only once. Orbit's system check makes it do so before later checks import more of them.
    """
    with warnings.catch_warnings():  # Celery also defines its built-in tasks again, and keeps the first ones.
        warnings.filterwarnings("ignore", r"Task name 'celery\.\w+' is already registered")
        _state._announce_app_finalized(app)


def leave_connections_to_orbit() -> None:
    """Keep Celery from closing database connections between tasks, because Orbit resets them itself."""
    for app in all_apps():
        for fixup in _django_fixups(app):
            fixup.install = lambda: None


def prepare_tracing(app: Celery, hostname: str) -> None:
    trace.setup_worker_optimizations(app, hostname)


def set_up_child_logging(app: Celery, hostname: str) -> None:
    """Set up Celery's logging in a child process.

    A forked child keeps its worker's setup, unless the name of the log file contains the child's index.
    """
    path = os.environ.get("CELERY_LOG_FILE") or None
    if path and "%i" in path.lower():
        app.log.already_setup = False
    if not app.log.already_setup:
        redirect_level = os.environ.get("CELERY_LOG_REDIRECT_LEVEL")
        level = int(os.environ.get("CELERY_LOG_LEVEL") or 0)
        app.log.setup(level, path, bool(redirect_level), redirect_level, hostname=hostname)


def name_child(name: str, index: int) -> None:
    """Give this process a name and an index in billiard, where Celery's log formats and file names read them."""
    process = billiard.current_process()
    process.name, process.index = name, index


def forbid_waiting_for_results() -> None:
    """Make `AsyncResult.get()` raise an error in this process, as it does in a task of Celery's worker."""
    _state._set_task_join_will_block(True)


def _django_fixups(app: Celery) -> list[Any]:
    return [fixup.worker_fixup for fixup in app._fixups if isinstance(fixup, DjangoFixup)]


def surround_ticks(scheduler: Any, around: Around) -> None:
    """Pass each tick of Celery beat through `around`, because no signal precedes one."""
    tick = scheduler.tick
    scheduler.tick = lambda *args, **kwargs: around(partial(tick, *args, **kwargs))


# -- The transport


class ChannelHooks(ABC):
    """Gives public names to the private methods of kombu's virtual channel. List it first among the bases."""

    _lookup: Callable[[str, str], Iterable[str]]

    @abstractmethod
    def count_messages(self, queue: str) -> int: ...

    @abstractmethod
    def discard_messages(self, queue: str) -> int: ...

    def bound_queues(self, exchange: str, routing_key: str) -> list[str]:
        return sorted(set(self._lookup(exchange, routing_key)))

    def _size(self, queue: str) -> int:
        return self.count_messages(queue)

    def _purge(self, queue: str) -> int:
        return self.discard_messages(queue)


# -- Annotations


def remember_declared(attribute: str) -> None:
    """Make every task keep its declared value of `attribute` for `values_of`, before annotations overwrite it."""
    original = Task.annotate.__func__

    def annotate(kind: type[Task]) -> None:
        setattr(kind, f"_declared_{attribute}", getattr(kind, attribute, None))
        original(kind)

    Task.annotate = classmethod(annotate)


def values_of(task: Task, attribute: str) -> list[object]:
    """Return the values of `attribute` from the annotation "*", the task's definition and its own annotation.

    A later value takes precedence.
    """
    for_all = annotations._first_match_any(task.app.annotations) or {}
    declared = getattr(task, f"_declared_{attribute}", getattr(task, attribute, None))
    for_task = annotations._first_match(task.app.annotations, task) or {}
    return [value for value in (for_all.get(attribute), declared, for_task.get(attribute)) if value is not None]


# -- Running a task


def run_tracer(request: Request, around: Around, *, is_start: bool) -> tuple[str | None, Any]:
    """Run a task with its hooks and signals, and pass the call of its function through `around`.

    Return the task's state and exception, or two Nones if it succeeded. Without `is_start`, the task's hook
    `before_start` is skipped, because it could refuse a task whose result is already known.
    """
    tracer = _tracer(request.task, request.hostname, is_start)
    with _around.set(around):
        traced = tracer(request.id, request.args, request.kwargs, request.request_dict)
    return (None, None) if traced.info is None else (traced.info.state, traced.info.retval)


def build_tracers(app: Celery, hostname: str) -> None:
    """Build and cache the tracers of all tasks.

    Call this before threads run tasks, because building a tracer changes its task object for a moment.
    """
    _wrap_celery()
    for task in app.tasks.values():
        for is_start in (True, False):
            _tracer(task, hostname, is_start)


@cache
def _tracer(task: Task, hostname: str, is_start: bool) -> Any:
    """Build a tracer that calls the task's function through the `around` of `run_tracer`.

    A tracer keeps the function that it finds when it is built, so the task is changed only for that moment.
    """
    _wrap_celery()
    has_own_call = trace.task_has_custom(task, "__call__")
    # The tracer then calls `run` below instead of a custom `__call__`, and skips a hidden `before_start`.
    hidden = ("__call__",) if is_start else ("__call__", "before_start")

    def run(*args: object, **kwargs: object) -> object:
        around = _around.get()
        function = task if has_own_call else task.run
        return around(partial(function, *args, **kwargs))

    with replaced(task, run=run), _hidden_methods.set(hidden):
        return trace.build_tracer(task.name, task, task.app.loader, hostname, app=task.app)


def context_of(request: Request) -> Context:
    """Return the object that a task sees as `self.request`."""
    return Context(request.request_dict, called_directly=False)


def ignores_result(request: Request) -> bool:
    of_call = request.request_dict.get("ignore_result")
    return bool(request.task.ignore_result if of_call is None else of_call)


def has_receivers(signal: Any) -> bool:
    return bool(signal.receivers)


def has_success_hooks(task: Task) -> bool:
    """Whether the tracer calls a hook or a receiver after it has stored the task's success."""
    return has_receivers(signals.task_success) or has_receivers(signals.task_postrun) or _has_success_methods(task)


@cache  # The task's tracer also looks them up only once.
def _has_success_methods(task: Task) -> bool:
    return any(trace.task_has_custom(task, name) for name in ("on_success", "after_return"))


def received_format() -> str:
    """Return the format of the log line "Task received". Projects may replace it, so it is read each time."""
    return str(trace.LOG_RECEIVED)


# -- Wrappers
# Threads share the wrapped objects, so a wrapper is never removed. A context variable switches it on for one block.


def intercepting(backend: Backend, **interceptors: Interceptor) -> AbstractContextManager[object]:
    """Route this thread's calls of the backend's methods to the interceptors.

    Inside `intercepting(backend, forget=spy)`, `backend.forget(id)` calls `spy(original_forget, id)`.
    """
    wrapped = vars(backend).setdefault("_orbit_wrapped", set())
    if interceptors.keys() - wrapped:
        with _installing:
            for name in interceptors.keys() - wrapped:
                _wrap_method(backend, name)
                wrapped.add(name)
    added = {(id(backend), name): interceptor for name, interceptor in interceptors.items()}
    return _interceptors.set(_interceptors.get({}) | added)


def intercepting_storage(backend: Backend, store: Interceptor, **others: Interceptor) -> AbstractContextManager[object]:
    """Work like `intercepting`, and also pass the backend's write of an encoded result through `store`.

    A method has only one interceptor at a time. `store` intercepts the private `_store_result`, which `store_result`
    calls, so an interceptor of `store_result` does not displace it.
    """
    return intercepting(backend, _store_result=store, **others)


def _wrap_method(backend: Backend, name: str) -> None:
    instance_method = vars(backend).get(name)  # None unless other code has already replaced the class's method

    def call(*args: object, **kwargs: object) -> object:
        method = instance_method or partial(getattr(type(backend), name), backend)  # A test may patch the class later.
        interceptor = _interceptors.get({}).get((id(backend), name))
        return method(*args, **kwargs) if interceptor is None else interceptor(method, *args, **kwargs)

    setattr(backend, name, call)


@contextmanager
def deferring_errbacks(backend: Backend, send: Interceptor) -> Iterator[list[Callable[[], object]]]:
    """Defer the errbacks that Celery would call directly in the block, and yield the list that collects them.

    The backend's `_call_task_errbacks` sends the other errbacks as tasks. `send` is the interceptor of that method.
    """
    _wrap_celery()
    deferred: list[Callable[[], object]] = []
    with _deferred_errbacks.set(deferred), intercepting(backend, _call_task_errbacks=send):
        yield deferred


@cache
def _wrap_celery() -> None:
    """Patch Celery once, so that a context can defer errbacks and hide a task's methods from a new tracer."""
    has_custom, call_signature = trace.task_has_custom, Signature.__call__

    def call_or_defer(signature: Signature, /, *args: object, **kwargs: object) -> object:
        deferred = _deferred_errbacks.get(None)
        if deferred is None or not args or not isinstance(args[0], Context):  # An errback gets the request first.
            return call_signature(signature, *args, **kwargs)
        deferred.append(partial(call_signature, signature, *args, **kwargs))
        return None

    Signature.__call__ = call_or_defer
    trace.task_has_custom = lambda task, name: name not in _hidden_methods.get() and has_custom(task, name)


@contextmanager
def replaced(owner: object, **attributes: object) -> Iterator[None]:
    """Set the attributes for the block. No other thread may be using `owner`."""
    own = vars(owner)
    previous = {name: own[name] for name in attributes if name in own}
    own.update(attributes)
    try:
        yield
    finally:
        for name in attributes.keys() - previous.keys():
            own.pop(name, None)
        own.update(previous)
