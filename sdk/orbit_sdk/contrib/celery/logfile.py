"""Gets Orbit's messages into the file of `celery worker --logfile`, because a detached worker has no console."""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from logging.handlers import WatchedFileHandler

from celery.utils.nodenames import default_nodename, node_format

from orbit_sdk.worker.internals.python import all_loggers

_log = logging.getLogger("orbit_sdk.celery")
_package_log = logging.getLogger("orbit_sdk")


class _Fallback(WatchedFileHandler):
    """Orbit's own handler for the file, which is used only while no other handler writes to it."""


class LogFile:
    """Without `--logfile`, `path` is empty."""

    def __init__(self, name: object, hostname: str | None) -> None:
        self.path = ""
        if name and isinstance(name, str):  # A program can also pass a stream.
            self.path = os.path.realpath(node_format(name, default_nodename(hostname)))

    def connect(self) -> None:
        """Make Orbit's warnings reach the file. Call this again whenever the project may have configured logging."""
        enable_loggers()
        for handler in list(_package_log.handlers):
            if isinstance(handler, _Fallback):
                _package_log.removeHandler(handler)
                handler.close()
        handlers = list(_package_log.handlers)
        if _package_log.propagate:
            handlers += logging.getLogger().handlers
        file_handlers = [handler for handler in handlers if isinstance(handler, logging.FileHandler)]
        logged_paths = [os.path.realpath(handler.baseFilename) for handler in file_handlers]
        if not self.path or self.path in logged_paths:
            return
        try:
            fallback = _Fallback(self.path, encoding="utf-8")
        except OSError as error:  # The project's own setup may not need the file.
            _log.warning("--logfile cannot be opened: %s", error)
            return
        fallback.setLevel(logging.WARNING)
        fallback.setFormatter(logging.Formatter("[%(asctime)s: %(levelname)s/%(processName)s] %(message)s"))
        _package_log.addHandler(fallback)

    @contextmanager
    def recording_crash(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if self.path:
                self.connect()
                _log.critical("The worker cannot run: %s", error, exc_info=True)
            raise


def enable_loggers() -> None:
    """Enable Orbit's loggers again.

    `celery` imports Orbit before the project, whose `disable_existing_loggers` would then silence the worker.
    """
    for logger in all_loggers():
        if logger.name.partition(".")[0] == _package_log.name:
            logger.disabled = False
