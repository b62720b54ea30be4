"""Prepares a child process as Celery's prefork pool does.

A forked child inherits the loaded project, and needs only `set_up`. A spawned child is a new program, and imports this
module before Django is set up, so modules that need models are imported inside functions. For the same reason,
every function of the pool's `Routine`, the pickled hooks that a child runs besides its jobs, must be defined here.
"""

import logging
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import cache, partial
from typing import Any, TextIO

from celery import Celery, platforms, signals
from celery.app.utils import find_app
from celery.utils.log import LoggingProxy, get_logger

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.logfile import LogFile, enable_loggers
from orbit_sdk.contrib.celery.options import options_of
from orbit_sdk.contrib.celery.project import Identity, all_tasks, celery_app, this_process, this_worker
from orbit_sdk.contrib.django.sharing.pooling import release_connections
from orbit_sdk.tasks.execution import HandlerFunction
from orbit_sdk.worker.databases.django_connections import fresh_connections, reset_connections
from orbit_sdk.worker.databases.guard import guard_connections
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.internals.python import add_finalizer
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.running.django_project import close_pools, load_django_project

_thread = threading.local()
_UNSET = object()


def set_up(index: int, kind: str = "Fork") -> None:
    from orbit_sdk.contrib.celery.worker import time_limits

    app, hostname = celery_app(), this_worker().hostname
    app.set_current()
    name = f"{kind}PoolWorker-{index + 1}"
    multiprocessing.current_process().name = name
    internals.name_child(name, index)
    platforms.set_mp_process_title("celeryd", hostname=hostname)
    guard_connections()
    internals.forbid_waiting_for_results()
    time_limits.handle_signals()
    # SIGQUIT asks for a cold stop. The child ignores it, because the worker decides how such a stop ends a task.
    signal.signal(signal.SIGQUIT, lambda number, frame: None)
    app.loader.init_worker_process()
    internals.set_up_child_logging(app, hostname)
    enable_loggers()
    signals.worker_process_init.send(sender=hostname)
    shut_down = partial(signals.worker_process_shutdown.send, sender=hostname, pid=os.getpid(), exitcode=0)
    add_finalizer(shut_down)  # Unlike `atexit`, this also runs when a forked child exits.


def set_up_spawned(worker: Identity, app_path: str | None, modules: Iterable[str], index: int) -> None:
    """Load the project and its tasks, and call `set_up`. As in Celery, the worker's startup signals are not resent."""
    this_process.identity = worker
    this_process.app = find_app(app_path) if app_path else None
    load_django_project()
    app = celery_app()
    prepare_tasks(app)
    for module in modules:
        app.loader.import_task_module(module)
    set_up(index, "Spawn")


@contextmanager
def connections_around_task() -> Iterator[None]:
    """Reset the connections around a task, and then close Django's connection pools, as Celery does.

    Orbit makes a few queries for every task, so with CONN_MAX_AGE=0, even a task that never uses the database would
    have to connect. A connection that only Orbit has used therefore stays open until `close_idle_connections`.
    """
    with fresh_connections(keeps_own=True):
        yield
    with errors_printed("closing the database pools"):
        close_pools()


def close_idle_connections() -> None:
    """Close an idle child's connections: all of them under `celery worker`, and otherwise as CONN_MAX_AGE says."""
    if this_worker().has_celery_defaults:  # true under `celery worker`
        release_connections()
    else:
        reset_connections()
    close_pools()


def log_like_worker(app_path: str | None, level: int | str, file: str | None, hostname: str) -> None:
    """Set up Celery's logging in a child process that `celery worker` has started to run a Django task.

    The project's root handlers are kept. If it has some and there is no `--logfile`, nothing is changed.
    """
    root = logging.getLogger()
    own_handlers, own_level = list(root.handlers), root.level
    if own_handlers and file is None:
        return
    app = find_app(app_path) if app_path else celery_app()
    is_set_up_by_project = app.log.setup(level, file, hostname=hostname)
    LogFile(file, hostname).connect()
    if file is not None and app.conf.worker_redirect_stdouts and not is_set_up_by_project:
        log_printed_text(app.conf.worker_redirect_stdouts_level)
    if own_handlers and app.conf.worker_hijack_root_logger:  # Celery's setup has then removed the project's handlers.
        for handler in own_handlers:
            root.addHandler(handler)
        root.setLevel(min(root.level, own_level))


def prepare_tasks(app: Celery) -> None:
    """Make the tasks runnable in a process that neither has a controller nor was forked from one."""
    all_tasks(app)
    internals.adopt_shared_tasks(app)
    internals.leave_connections_to_orbit()
    app.loader.init_worker()
    internals.prepare_tracing(app, this_worker().hostname)


@cache
def load_in_child(name: str) -> HandlerFunction:
    from orbit_sdk.contrib.celery.worker.execution import run_attempt

    task = all_tasks(celery_app())[name]
    return partial(keeping_variables, partial(run_attempt, task, options_of(task)))


def keeping_variables(run: HandlerFunction, ctx: Context, payload: Any) -> object:
    """Carry context variables, except Orbit's own, from one task of a thread to the next, as Celery does.

    Django keeps its caches in one. Orbit runs each attempt in a new context, which would drop them.
    """
    is_celery_worker = this_worker().has_celery_defaults
    if not is_celery_worker:
        return run(ctx, payload)
    initial = copy_context()
    for variable, value in getattr(_thread, "kept", ()):
        variable.set(value)
    try:
        return run(ctx, payload)
    finally:
        _thread.kept = [
            (variable, value)
            for variable, value in copy_context().items()
            if value is not initial.get(variable, _UNSET) and not variable.name.startswith("orbit_")
        ]


class _LoggedStream(LoggingProxy):
    """Unlike Celery's own proxy, it keeps the stream's `fileno` and `buffer`, which a Django task may use."""

    def __init__(self, stream: TextIO, level: int | str) -> None:
        super().__init__(get_logger("celery.redirected"), level)
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def log_printed_text(level: int | str) -> None:
    sys.stdout = _LoggedStream(sys.stdout, level)
    sys.stderr = _LoggedStream(sys.stderr, level)
