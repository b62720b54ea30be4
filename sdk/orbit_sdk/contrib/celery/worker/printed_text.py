"""Sends the printed output of a child process that runs a Django task to Celery's log."""

import sys
from typing import Any, TextIO

from celery.utils.log import LoggingProxy, get_logger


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
