"""Keeps a worker and its forked children from repeating each other's log rotations.

Every child inherits the file and the deadline that a handler had at the worker's start. Once that file is full or due,
each child would rotate again, and so delete a backup.
"""

import logging
import os
from logging.handlers import RotatingFileHandler, TimedRotatingFileHandler

from orbit_sdk.internals import python


def follow_rotations() -> None:
    for handler in python.all_log_handlers():
        # Only a handler that appends can reopen its file. In the mode "w", reopening would empty the file.
        if isinstance(handler, RotatingFileHandler | TimedRotatingFileHandler) and "a" in handler.mode:
            handler.addFilter(_Reopener(handler))


class _Reopener:
    def __init__(self, handler: logging.FileHandler) -> None:
        self._handler = handler
        self._first_deadline: int = getattr(handler, "rolloverAt", 0)  # A handler that rotates by size has none.

    def filter(self, record: logging.LogRecord) -> bool:
        self._handler.acquire()
        try:
            self._follow()
        except FileNotFoundError:
            pass  # No process has created the next file yet.
        except OSError, ValueError:
            self._handler.handleError(record)
        finally:
            self._handler.release()
        return True

    def _follow(self) -> None:
        handler = self._handler
        current = os.stat(handler.baseFilename)
        if handler.stream is not None:
            if os.path.samestat(current, os.fstat(handler.stream.fileno())):
                return
            python.reopen_log_file(handler)
        # If the file was last written before the first deadline, that deadline still applies.
        if isinstance(handler, TimedRotatingFileHandler) and current.st_mtime >= self._first_deadline:
            handler.rolloverAt = self._deadline_after(handler, int(current.st_mtime))

    def _deadline_after(self, handler: TimedRotatingFileHandler, written_at: int) -> int:
        if handler.when.startswith(("MIDNIGHT", "W")):
            deadline = handler.computeRollover(written_at)
            # The result must be later than the write, even if the write fell on the very second of a rotation.
            return deadline if deadline > written_at else handler.computeRollover(written_at + 1)
        # Intervals are counted from the first deadline. If each began at the last write, short-lived children would
        # keep postponing the rotation.
        seconds_into_interval = (written_at - self._first_deadline) % max(handler.interval, 1)
        return written_at + handler.interval - seconds_into_interval
