"""The undocumented names of asgiref, which choose the thread of `sync_to_async` and the loop of `async_to_sync`."""

import os
from asyncio import AbstractEventLoop
from collections.abc import Iterator
from concurrent.futures import Executor
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from orbit_sdk.worker.internals.checking import Names

NAMES = (
    Names("asgiref.sync", ("ThreadSensitiveContext",)),
    Names("asgiref.sync:AsyncToSync", ("executors",)),
    Names("asgiref.sync:SyncToAsync", ("context_to_thread_executor", "thread_sensitive_context", "threadlocal")),
)


def use_executor(executor: Executor) -> None:
    """Make `sync_to_async` run the calls of the current context in the executor's thread."""
    sync = import_module("asgiref.sync")
    context = sync.ThreadSensitiveContext()
    sync.SyncToAsync.thread_sensitive_context.set(context)
    sync.SyncToAsync.context_to_thread_executor[context] = executor


def executor_of_caller() -> Any:
    """In a coroutine that `async_to_sync` runs, return the executor that makes calls in the calling thread."""
    return import_module("asgiref.sync").AsyncToSync.executors.current


def is_called_from_a_loop() -> bool:
    """Whether a running event loop has reached this thread through `sync_to_async`."""
    outer = _thread_state().get("main_event_loop")
    return outer is not None and bool(outer.is_running())


@contextmanager
def using_loop(loop: AbstractEventLoop | None) -> Iterator[None]:
    """Make `async_to_sync` run coroutines in `loop` during the block. None keeps the current choice."""
    state = _thread_state()
    before = state.copy()
    try:
        if loop is not None:
            state.update(main_event_loop=loop, main_event_loop_pid=os.getpid())
        yield
    finally:
        state.clear()
        state.update(before)


def _thread_state() -> dict[str, Any]:
    state: dict[str, Any] = vars(import_module("asgiref.sync").SyncToAsync.threadlocal)
    return state
