"""Lets handlers fork, as `multiprocessing.Pool` does, without passing the worker's state on to the new process.

With the worker's signal handlers, the process would ignore the SIGTERM that ends a pool. With the worker's sockets and
pipes, it would keep them open after the worker died.
"""

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Protocol

from orbit_sdk.contract.stop_signals import STOP_SIGNALS
from orbit_sdk.worker.databases import django_connections


class _HasDescriptor(Protocol):
    def fileno(self) -> int: ...


_private_channels: set[_HasDescriptor] = set()
_guards: list[bool] = []  # one for each open `guarded_forks`: whether it covers the main thread
# The state of this thread's current fork. `mask` is the signal mask to restore, or None if the fork is not guarded.
# `connections` has the database connections that the new process must leave to its parent.
_forking = threading.local()


@contextmanager
def guarded_forks(*, in_main_thread: bool = False) -> Iterator[None]:
    """Keep the worker's state from processes that are forked during the block.

    The main thread's forks usually belong to the program, so they are covered only with `in_main_thread`.
    """
    _guards.append(in_main_thread)
    try:
        yield
    finally:
        with suppress(ValueError):  # a forked process starts without guards
            _guards.remove(in_main_thread)


@contextmanager
def stop_signals_blocked() -> Iterator[None]:
    """Block the stop signals in this thread. A process that it starts meanwhile begins with them blocked too."""
    if sys.platform == "win32":  # no process groups that are signalled, and no signals to block
        yield
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def detach_on_fork(channel: _HasDescriptor) -> None:
    """Register a socket or pipe of the worker that forked processes must not keep open."""
    closed = [other for other in list(_private_channels) if _descriptor(other) < 0]
    _private_channels.difference_update(closed)
    _private_channels.add(channel)


def _descriptor(channel: _HasDescriptor) -> int:
    try:
        return channel.fileno()
    except OSError, ValueError:
        return -1


def _is_fork_guarded() -> bool:
    covers_main_thread = any(_guards)
    if covers_main_thread:
        return True
    return bool(_guards) and threading.current_thread() is not threading.main_thread()


def _before_fork() -> None:
    _forking.mask = None
    if _is_fork_guarded():
        # Python discards a signal that reaches the new process before its handlers are reset.
        _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        _forking.connections = django_connections.known_connections()


def _restore_mask() -> None:
    _forking.connections = []
    if _forking.mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _after_fork_in_child() -> None:
    _guards.clear()
    if _forking.mask is None:
        return
    _guards.append(True)  # This process may fork in turn.
    try:
        signal.set_wakeup_fd(-1)  # or the worker's event loop would receive this process's signals
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        # Ctrl-C reaches the whole process group. It drains the worker, so running tasks must be able to finish.
        signal.signal(signal.SIGINT, lambda number, frame: None)
        detach_private_descriptors()
        django_connections.disown(_forking.connections)
    finally:
        _restore_mask()


def detach_private_descriptors() -> None:
    """Point the `detach_on_fork` channels to the null device. If closed, their numbers could go to other files."""
    null = os.open(os.devnull, os.O_RDWR)
    for channel in list(_private_channels):
        descriptor = _descriptor(channel)
        if descriptor >= 0:
            os.dup2(null, descriptor, inheritable=False)
    os.close(null)
    _private_channels.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_restore_mask, after_in_child=_after_fork_in_child)
