"""Collects a handler's log lines for its task's admin page, from `ctx.log` and optionally from `logging`."""

import logging
import traceback
from collections import deque
from collections.abc import Callable, Mapping, MutableMapping
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Any

from orbit_sdk.contract.limits import LOG_BYTES_MAX
from orbit_sdk.encoding.safe_text import printable
from orbit_sdk.worker.reporting.masking.log_records import error_in
from orbit_sdk.worker.reporting.masking.scopes import masked
from orbit_sdk.worker.reporting.observers import errors_printed

_OWN_LOGGER = "orbit_sdk.handler"
# Appends to the running task's log.
writer: ContextVar[Callable[[str], None] | None] = ContextVar("orbit_task_log", default=None)


def _line(level: int, message: str, error: BaseException | None = None) -> str:
    if error is not None:
        message += "\n" + "".join(traceback.format_exception(error)).rstrip("\n")
    timestamp = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%f}"[:-3]  # in milliseconds
    text = f"{timestamp}Z {logging.getLevelName(level)} {masked(message)}"
    return printable(text) + "\n"


# This is `ctx.log`. It passes every record to `logging`, and writes those from INFO upward to the task's log too.
class ContextLog(logging.LoggerAdapter[logging.Logger]):
    def __init__(
        self,
        write: Callable[[str], None],
        extra: Mapping[str, object],
        masking: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        super().__init__(logging.getLogger(_OWN_LOGGER), extra)
        self._write = write
        # A thread that the task starts lacks the attempt's context variables, so each log call enters this again.
        self._masking = masking

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        if level >= logging.INFO:
            error = error_in(kwargs.get("exc_info"))
            with errors_printed("writing to the task's log"), self._masking():
                try:
                    message = logging.LogRecord(_OWN_LOGGER, level, "", 0, msg, args, None).getMessage()
                except TypeError, ValueError, KeyError:  # `logging` itself reports invalid format arguments.
                    message = f"{msg} {args}"
                self._write(_line(level, message, error))
        with errors_printed("a log handler"), self._masking():
            # This override adds a frame, which `logging` must skip to find the line that has logged.
            stacklevel = kwargs.get("stacklevel", 1) + 1
            super().log(level, msg, *args, **{**kwargs, "stacklevel": stacklevel})

    def process(self, msg: Any, kwargs: MutableMapping[str, Any]) -> tuple[Any, MutableMapping[str, Any]]:
        extra = self.extra or {}
        kwargs["extra"] = {**extra, **(kwargs.get("extra") or {})}
        result = f" result {extra['result_id']}" if "result_id" in extra else ""
        return f"[task {extra.get('task_id')} attempt {extra.get('attempt_id')}{result}] {msg}", kwargs


class TaskLogHandler(logging.Handler):
    """A logging handler that copies records to the log of the running task.

    `logging.getLogger().addHandler(TaskLogHandler())` captures the records of every logger.
    """

    def emit(self, record: logging.LogRecord) -> None:
        write = writer.get()
        if write is not None and record.name != _OWN_LOGGER:  # `ctx.log` has written it itself
            error = record.exc_info[1] if record.exc_info else None
            with errors_printed("writing to the task's log"):
                write(_line(record.levelno, f"{record.name}: {record.getMessage()}", error))


class LogBuffer:
    """The newest lines of an attempt that were not sent yet, at most as many as Orbit keeps."""

    def __init__(self) -> None:
        self._lines: deque[str] = deque()
        self._size = 0
        self.dropped = 0  # the number of lines that were discarded to make room

    def add(self, text: str) -> None:
        text = text[-LOG_BYTES_MAX // 4 :]  # a character takes at most four bytes
        self._lines.append(text)
        self._size += len(text.encode())
        while self._size > LOG_BYTES_MAX:
            oldest = self._lines.popleft()
            self._size -= len(oldest.encode())
            self.dropped += oldest.count("\n")

    @property
    def text(self) -> str:
        return "".join(self._lines)
