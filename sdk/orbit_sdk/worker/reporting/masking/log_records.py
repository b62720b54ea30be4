"""Masks the records of `logging`, and structlog's events if it is imported."""

import logging
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from importlib import import_module
from types import FunctionType, TracebackType
from typing import Any

from orbit_sdk.encoding.safe_text import text_of
from orbit_sdk.worker.internals import lazy_imports
from orbit_sdk.worker.reporting.masking.values import Mask, mask_for, with_causes

_STRUCTLOG_KEYS = ("event", "exc_info")

ExcInfo = tuple[type[BaseException], BaseException, TracebackType | None]
_ORIGINAL = "_orbit_original"


def install() -> None:
    if not isinstance(logging.getLogRecordFactory(), _MaskedRecords):
        logging.setLogRecordFactory(_MaskedRecords())
    if lazy_imports.is_used("structlog"):
        with suppress(ImportError):
            import_module("structlog")  # After `lazy import`, this task could be the first to load it.
    structlog = sys.modules.get("structlog")
    if structlog is not None and hasattr(structlog, "get_config"):  # This thread may still be importing it.
        _wrap_processors(structlog)


class _MaskedRecords:
    """A factory of log records that masks them. Unlike a filter, it covers every logger and handler."""

    def __init__(self) -> None:
        self._create = logging.getLogRecordFactory()

    def __call__(self, *args: Any, **kwargs: Any) -> logging.LogRecord:
        record = self._create(*args, **kwargs)
        error = error_in(record.exc_info)
        mask = mask_for(error)
        if mask is None:
            return record
        if isinstance(record.msg, dict):  # The formatters of structured logging need it to stay a dict.
            record.msg = _masked_values(_masked_exception(record.msg, mask), mask)
        else:
            record.msg, record.args = mask(_message_of(record)), ()
        if error is not None and record.exc_info:
            record.exc_text = mask(logging.Formatter().formatException(record.exc_info))
            record.exc_info = masked_exc_info(error, mask)
        return record


def _message_of(record: logging.LogRecord) -> str:
    try:
        return record.getMessage()
    except Exception as error:  # Logging must not raise, and `Handler.handleError` would print the arguments.
        return f"{text_of(record.msg)} (formatting it raised {type(error).__name__})"


def _wrap_processors(structlog: Any) -> None:
    # Cached loggers share the list, and other threads may be reading it, so it keeps its identity and its length.
    processors = structlog.get_config()["processors"]
    if not isinstance(processors, list):
        processors = list(processors)
        structlog.configure(processors=processors)
    if processors and not isinstance(processors[-1], _MaskedProcessor):
        processors[-1] = _MaskedProcessor(processors[-1], is_renderer=True)
    if processors and not isinstance(processors[0], _MaskedProcessor):
        processors[0] = _MaskedProcessor(processors[0], is_renderer=False)


@dataclass(frozen=True)
class _MaskedProcessor:
    """Masks a structlog event before the processor that it wraps.

    Any processor may read the exception or add values, so the exception is masked first, and the values last.
    """

    process: Callable[[Any, str, Any], Any]
    is_renderer: bool

    def __call__(self, logger: Any, method: str, event: Any) -> Any:
        mask = mask_for(error_in(event.get("exc_info"))) if isinstance(event, dict) else None
        if mask is not None:
            event = _masked_exception(event, mask)
            if self.is_renderer:
                event = _masked_values(event, mask)
        return self.process(logger, method, event)


def _masked_exception(event: dict[Any, Any], mask: Mask) -> dict[Any, Any]:
    error = error_in(event.get("exc_info"))
    return event if error is None else {**event, "exc_info": masked_exc_info(error, mask)}


def _masked_values(event: dict[Any, Any], mask: Mask) -> dict[Any, Any]:
    masked = {}
    for name, value in event.items():
        masked_name = name if name in _STRUCTLOG_KEYS else mask.in_data(name)
        masked[masked_name] = value if name == "exc_info" else mask.in_data(value)
    return masked


def error_in(exc_info: object) -> BaseException | None:
    match exc_info:
        case (BaseException() as error) | (_, BaseException() as error, _):
            return error
    return sys.exception() if exc_info and not isinstance(exc_info, tuple) else None


def masked_exc_info(error: BaseException, mask: Mask) -> ExcInfo:
    """Copy an exception for log handlers: the same class name and lines, a masked message, and no local variables.

    The exception itself cannot be changed, because the task may still handle it, and its frames may still be running.
    """
    error = original_of(error)
    copies: dict[int, BaseException] = {}

    def copy_of(original: BaseException) -> BaseException:
        if id(original) not in copies:
            members = original.exceptions if isinstance(original, BaseExceptionGroup) else ()
            copies[id(original)] = _copy(original, [copy_of(member) for member in members], mask)
        return copies[id(original)]

    for original in with_causes(error):
        copy = copy_of(original)
        copy.__cause__ = None if original.__cause__ is None else copy_of(original.__cause__)
        copy.__context__ = None if original.__context__ is None else copy_of(original.__context__)
        copy.__suppress_context__ = original.__suppress_context__
    return exc_info_of(copy_of(error))


def exc_info_of(error: BaseException) -> ExcInfo:
    return type(error), error, error.__traceback__


def original_of(error: BaseException) -> BaseException:
    original: BaseException = vars(error)[_ORIGINAL]() if _ORIGINAL in vars(error) else error
    return original


def _copy(error: BaseException, members: list[BaseException], mask: Mask) -> BaseException:
    names = (type(error).__module__, type(error).__qualname__)
    if isinstance(error, BaseExceptionGroup):
        copy = _class_named(*names, is_group=True)(mask(error.message), members)
    else:
        copy = _class_named(*names, is_group=False)(mask(text_of(error)))
    for note in vars(error).get("__notes__") or ():
        copy.add_note(mask(text_of(note)))
    # The original is kept inside a function, so that printing the copy's attributes does not reveal it.
    vars(copy)[_ORIGINAL] = lambda: error
    return copy.with_traceback(_without_variables(error.__traceback__))


@lru_cache(maxsize=256)
def _class_named(module: str, name: str, *, is_group: bool) -> type[BaseException]:
    """Return a plain class with the name of a real one, whose constructor or message may need other data."""
    base = ExceptionGroup if is_group else Exception
    # The mark keeps a workflow from rebuilding a step's recorded exception in this class instead of the real one.
    attributes = {"__module__": module, "__qualname__": name, "_orbit_stand_in": True}
    return type(name.rpartition(".")[2], (base,), attributes)


def _without_variables(frames: TracebackType | None) -> TracebackType | None:
    copied = None
    for frame, line in reversed(list(traceback.walk_tb(frames))):
        real = frame.f_code
        line = max(line or 0, 0)
        code = _empty.__code__.replace(
            co_filename=real.co_filename, co_name=real.co_name, co_qualname=real.co_qualname, co_firstlineno=line
        )
        # Python cannot create a frame directly. An unstarted generator supplies one, with the real frame's names.
        generator = FunctionType(code, {"__name__": frame.f_globals.get("__name__", "")})()
        copied = TracebackType(copied, generator.gi_frame, 0, line)
    return copied


def _empty() -> Iterator[None]:
    """Supply the code of the copied frames.

    Until a generator starts, its frame has no caller, through which a log handler could reach variables.
    """
    yield
