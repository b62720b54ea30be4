"""Decides what a forked child keeps of its worker's state."""

import atexit
import logging
import os
import socket
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from logging.handlers import BufferingHandler
from typing import NoReturn, Self

from orbit_sdk.internals import python
from orbit_sdk.worker.reporting.observers import errors_printed


@dataclass(frozen=True)
class LateState:
    """What the worker sets after its template has started: the mark, and Orbit's environment variables."""

    environ: dict[str, str]
    mark: tuple[int, int]

    @classmethod
    def of_this_process(cls) -> Self:
        import resource  # not at the top: Windows lacks it

        environ = {name: value for name, value in os.environ.copy().items() if name.lstrip("_").startswith("ORBIT_")}
        return cls(environ, resource.getrlimit(resource.RLIMIT_RSS))

    def apply(self) -> None:
        import resource

        os.environ.update(self.environ)
        resource.setrlimit(resource.RLIMIT_RSS, self.mark)


def unshareable_resource(*, apart_from: int) -> str | None:
    """Describe something of this process that would not work in forked children, or return None. Needs Linux.

    A child has none of the threads, and shares each subprocess, connection and file position with its siblings. The
    standard streams and the descriptor `apart_from` are ignored.
    """
    if len(os.listdir("/proc/self/task")) > 1:
        return "a thread"
    with suppress(ChildProcessError):  # It has no children.
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return "a subprocess"
    for name in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):  # This was the descriptor of the listing itself.
            target = os.readlink(f"/proc/self/fd/{name}")
            if int(name) not in (0, 1, 2, apart_from) and not _is_shareable(int(name)):
                return target
    return None


def _is_shareable(descriptor: int) -> bool:
    import fcntl  # not at the top: Windows lacks it

    mode = os.fstat(descriptor).st_mode
    if stat.S_ISSOCK(mode):
        endpoint = socket.socket(fileno=descriptor)
        is_datagram = endpoint.type == socket.SOCK_DGRAM  # as for syslog and StatsD
        endpoint.detach()
        return is_datagram
    return not stat.S_ISREG(mode) or bool(fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND)


def disown_resources() -> None:
    """Leave the input, processes, temporary files and buffered log records to the process that created them."""
    with open(os.devnull, "rb") as null:
        os.dup2(null.fileno(), 0)
    python.forget_children_and_finalizers()
    for handler in python.all_log_handlers():
        if isinstance(handler, BufferingHandler):
            handler.buffer = []


class ExitHandlers:
    """Decides which `atexit` functions run when a forked child exits.

    Its own functions always run. Inherited ones could remove something that the worker still needs, such as a temporary
    directory, so they run only with `keeps_inherited`, and only if the worker stops too.

    Python cannot list or skip `atexit` functions, but it calls the newest first. So `_after_own_handlers`, which the
    child registers first, runs between the two kinds, and can skip the inherited ones by ending the process.
    """

    def __init__(self, end_process: Callable[[], NoReturn], *, keeps_inherited: bool) -> None:
        self._end_process = end_process
        self._keeps_inherited = keeps_inherited
        self._runs_inherited = False
        if not keeps_inherited:
            python.forget_atexit_handlers()
        atexit.register(self._after_own_handlers)

    def run(self, *, worker_stops: bool) -> None:
        """Do what the interpreter does at its exit. A child must call this, because it ends with `os._exit`."""
        self._runs_inherited = self._keeps_inherited and worker_stops
        python.run_finalizers()
        # These are sent before the threads are joined, because a thread may never end.
        _send_errors_and_spans()
        python.join_threads()
        python.run_atexit_handlers()

    def _after_own_handlers(self) -> None:
        try:
            _send_errors_and_spans()
            _flush_provider("opentelemetry._logs", "get_logger_provider")
            # If the inherited functions run, logging must stay open for them. One of them is `logging.shutdown` itself.
            if not self._runs_inherited:
                with errors_printed("closing the log handlers"):
                    logging.shutdown()
            _flush_provider("opentelemetry.metrics", "get_meter_provider")
        finally:
            if not self._runs_inherited:
                self._end_process()


def _send_errors_and_spans() -> None:
    with errors_printed("sending buffered errors"):
        sentry = sys.modules.get("sentry_sdk")
        if sentry:
            sentry.flush()
    _flush_provider("opentelemetry.trace", "get_tracer_provider")


def _flush_provider(module_name: str, getter: str) -> None:
    with errors_printed(f"sending what {module_name} has buffered"):
        module = sys.modules.get(module_name)
        if not module:
            return
        provider = getattr(module, getter)()
        if hasattr(provider, "force_flush"):
            provider.force_flush()
