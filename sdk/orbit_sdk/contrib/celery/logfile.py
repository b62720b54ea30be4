"""Gets Orbit's messages into the file of `celery worker --logfile`, because a detached worker has no console."""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from logging.handlers import WatchedFileHandler

from celery.utils.nodenames import default_nodename, node_format

from orbit_sdk.internals.python import all_loggers

_log = logging.getLogger("orbit_sdk.celery")
_package_log = logging.getLogger("orbit_sdk")


class _Fallback(WatchedFileHandler):
    """Writes the file before Celery has set up logging, and if the project's own setup leaves it out."""


class LogFile:
    def __init__(self, name: object, hostname: str | None) -> None:
        self.path = ""
        if name and isinstance(name, str):  # A program can also pass a stream.
            self.path = os.path.realpath(node_format(name, default_nodename(hostname)))

    def connect(self) -> None:
        """Call this again whenever the project may have configured logging."""
        enable_loggers()
        for earlier in [one for one in _package_log.handlers if isinstance(one, _Fallback)]:
            _package_log.removeHandler(earlier)
            earlier.close()
        handlers = _package_log.handlers + (logging.getLogger().handlers if _package_log.propagate else [])
        written = [os.path.realpath(one.baseFilename) for one in handlers if isinstance(one, logging.FileHandler)]
        if not self.path or self.path in written:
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
    """`celery` imports Orbit before the project, so `disable_existing_loggers` would silence the whole worker."""
    for logger in all_loggers():
        if logger.name.partition(".")[0] == _package_log.name:
            logger.disabled = False
