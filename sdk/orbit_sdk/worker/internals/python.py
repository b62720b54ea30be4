"""The undocumented names of the standard library, with which a worker resets forked children and exits."""

import atexit
import logging
import sys
import threading
import weakref
from collections.abc import Callable
from multiprocessing import process, resource_tracker, util

from orbit_sdk.worker.internals.checking import Names

NEWEST_TESTED = (3, 15)
# Without these, the template refuses to start.
FORK_NAMES = (
    Names("logging", ("_handlerList",)),
    Names("logging:FileHandler", ("_open",)),
    Names("multiprocessing.process", ("_children",)),
    Names("multiprocessing.util", ("_finalizer_registry", "_run_after_forkers", "Finalize")),
    Names("weakref:finalize", ("_registry", "_registered_with_atexit")),
)
# A missing one only causes a warning.
WORKER_NAMES = (
    Names("atexit", ("_clear", "_run_exitfuncs")),
    Names("logging:root.manager", ("loggerDict",)),
    Names("multiprocessing.resource_tracker", ("ensure_running",)),
    Names("multiprocessing.util", ("_exit_function",)),
    Names("threading", ("_register_atexit", "_shutdown")),
    Names("weakref:WeakSet", ("data",), lambda kind: kind()),
    *(() if sys.platform == "win32" else (Names("multiprocessing.popen_fork", ("Popen",)),)),
)


def untested_version() -> str | None:
    """Return a warning if this Python is untested: its bytecode and frames may differ, though no name is missing."""
    if sys.implementation.name == "cpython" and sys.version_info[:2] <= NEWEST_TESTED:
        return None
    running, newest = (".".join(map(str, version)) for version in (sys.version_info[:2], NEWEST_TESTED))
    return (
        f"Python {running} ({sys.implementation.name}) is untested, so a crash could lose the tasks that an atomic "
        f"task enqueues with on_commit. The newest tested version is CPython {newest}"
    )


def forget_children_and_finalizers() -> None:
    """Keep a forked process from ending its parent's children, and from deleting its temporary files."""
    process._children.clear()  # type: ignore[attr-defined]
    util._finalizer_registry.clear()  # type: ignore[attr-defined]
    for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]
        finalizer.atexit = False
    # weakref registers its `atexit` handler only once, and the child may drop that handler.
    weakref.finalize._registered_with_atexit = False  # type: ignore[attr-defined]


def forget_atexit_handlers() -> None:
    atexit._clear()


def reopen_log_file(handler: logging.FileHandler) -> None:
    if (previous := handler.setStream(handler._open())) is not None:
        previous.close()


def run_fork_handlers() -> None:
    """Run the after-fork handlers of `multiprocessing`, with which libraries like kombu drop inherited connections."""
    util._run_after_forkers()  # type: ignore[attr-defined]


def child_handle_class() -> type:
    from multiprocessing import popen_fork  # Windows cannot import it.

    return popen_fork.Popen


def start_resource_tracker() -> None:
    resource_tracker.ensure_running()


def is_importing_main_module() -> bool:
    """Return whether this is a spawned child that is still importing its parent's program."""
    return bool(getattr(process.current_process(), "_inheriting", False))


def add_finalizer(function: Callable[[], object]) -> None:
    """Call `function` when the process exits. Unlike an `atexit` handler, a finalizer runs in every kind of child."""
    util.Finalize(None, function, exitpriority=0)


def run_finalizers() -> None:
    """Run the finalizers of `multiprocessing`, and end or wait for its children."""
    util._exit_function()  # type: ignore[attr-defined]


def before_joining_threads(function: Callable[[], object]) -> None:
    """Call `function` when the interpreter begins to exit. `atexit` handlers run only after the threads have ended."""
    threading._register_atexit(function)  # type: ignore[attr-defined]


def join_threads() -> None:
    """Run threading's exit handlers, and wait for non-daemon threads."""
    threading._shutdown()  # type: ignore[attr-defined]


def run_atexit_handlers() -> None:
    atexit._run_exitfuncs()


def members_of[T](members: weakref.WeakSet[T]) -> list[T]:
    """Return the set's live members. Iterating over the set itself fails if another thread changes it meanwhile."""
    references = members.data.copy()  # type: ignore[attr-defined]
    return [member for reference in references if (member := reference()) is not None]


def all_log_handlers() -> list[logging.Handler]:
    """Return every log handler, including those of no logger, such as the target of a `MemoryHandler`."""
    references = logging._handlerList.copy()  # type: ignore[attr-defined]
    return [handler for reference in references if (handler := reference()) is not None]


def all_loggers() -> list[logging.Logger]:
    named_loggers = logging.root.manager.loggerDict.copy().values()
    return [logging.root, *(logger for logger in named_loggers if isinstance(logger, logging.Logger))]
