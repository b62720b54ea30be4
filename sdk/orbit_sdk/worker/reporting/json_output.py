"""Turns everything that Python code writes to standard output and standard error into one JSON object per line."""

import json
import logging
import os
import sys
import threading
import traceback
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from types import TracebackType
from typing import TextIO

from orbit_sdk.worker.internals.python import all_loggers

_VARIABLE = "_ORBIT_JSON_OUTPUT"  # tells the processes of `process=True` handlers to write JSON too


def inherit_json_output() -> None:
    if _VARIABLE in os.environ:
        use_json_output()


def use_json_output() -> ExitStack:
    """Write JSON until the result is closed. Call it again to cover log handlers that were added since."""
    undo = ExitStack()

    def replace(owner: object, name: str, value: object) -> None:
        undo.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)

    for handler in _handlers():
        if is_console(handler) and not isinstance(handler.formatter, _JsonFormatter):
            replace(handler, "formatter", _JsonFormatter(handler.formatter))
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is not None and not isinstance(stream, _JsonLines):
            lines = _JsonLines(stream)
            replace(sys, name, lines)
            undo.callback(lines.finish)
    if sys.excepthook is sys.__excepthook__:
        replace(sys, "excepthook", _print_exception)
    if threading.excepthook is threading.__excepthook__:
        replace(threading, "excepthook", _print_thread_exception)
    if _VARIABLE not in os.environ:
        os.environ[_VARIABLE] = "1"
        undo.callback(os.environ.pop, _VARIABLE, None)
    return undo


def is_console(handler: logging.Handler) -> bool:
    if not isinstance(handler, logging.StreamHandler) or handler.stream is None:
        return False
    console_streams = (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    return _unwrapped(handler.stream) in map(_unwrapped, console_streams)


def _unwrapped(stream: object) -> object:
    return stream.target if isinstance(stream, _JsonLines) else stream


def _handlers() -> Iterator[logging.Handler]:
    for logger in all_loggers():
        yield from logger.handlers
    if logging.lastResort is not None:
        yield logging.lastResort


class _JsonFormatter(logging.Formatter):
    def __init__(self, replaced: logging.Formatter | None) -> None:
        super().__init__()
        # A custom formatter is kept, because it may write JSON or remove secrets.
        is_stock = type(replaced) is logging.Formatter or type(replaced).__module__ == "celery.utils.log"
        self._custom = None if is_stock else replaced

    def format(self, record: logging.LogRecord) -> str:
        message = record.getMessage() if self._custom is None else self._custom.format(record)
        if self._custom is not None and _is_json_line(message):
            return message
        line: dict[str, object] = {
            "event": getattr(record, "orbit_event", "log"),
            "level": record.levelname,
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "logger": record.name,
            "message": message,
        }
        if self._custom is None:
            line |= self._details_of(record)
        return json.dumps(line, default=str)

    def _details_of(self, record: logging.LogRecord) -> dict[str, object]:
        details: dict[str, object] = dict(getattr(record, "orbit_fields", {}))
        details |= {name: getattr(record, name) for name in ("task_id", "attempt_id") if hasattr(record, name)}
        if record.exc_info or record.exc_text:
            details["traceback"] = record.exc_text or self.formatException(record.exc_info or (None, None, None))
        if record.stack_info:
            details["stack"] = record.stack_info
        return details


class _JsonLines:
    """A text stream that wraps other text in JSON. A traceback, written at once, stays in one object."""

    def __init__(self, target: TextIO) -> None:
        self.target = target
        # `print` writes a line in parts, so each thread has its own. A forked process could inherit a held lock.
        self._unfinished: dict[int, str] = {}

    def write(self, text: str) -> int:
        thread = threading.get_ident()
        pending = self._unfinished.pop(thread, "") + text
        if pending.endswith("\n"):
            self._write_line(pending[:-1])
        elif pending:
            self._unfinished[thread] = pending
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        self.write("".join(lines))

    def flush(self) -> None:
        self._write_line(self._unfinished.pop(threading.get_ident(), ""))
        self.target.flush()

    def finish(self) -> None:
        with suppress(OSError, ValueError):
            for thread in list(self._unfinished):
                self._write_line(self._unfinished.pop(thread, ""))

    def _write_line(self, text: str) -> None:
        if text:
            line = text if _is_json_line(text) else json.dumps({"event": "output", "message": text})
            self.target.write(line + "\n")
            self.target.flush()  # Otherwise a full buffer could split the line, and another process write in between.

    def __getattr__(self, name: str) -> object:
        return getattr(self.target, name)


def _is_json_line(text: str) -> bool:
    try:
        return text.startswith("{") and "\n" not in text and isinstance(json.loads(text), dict)
    except ValueError, RecursionError:
        return False


def _print_exception(kind: type[BaseException], error: BaseException | None, frames: TracebackType | None) -> None:
    text = "".join(traceback.format_exception(kind, error, frames))
    line = {"event": "exception", "level": "ERROR", "thread": threading.current_thread().name, "traceback": text}
    sys.stderr.write(json.dumps(line) + "\n")


def _print_thread_exception(failure: threading.ExceptHookArgs) -> None:
    if failure.exc_type is not SystemExit:
        _print_exception(failure.exc_type, failure.exc_value, failure.exc_traceback)
