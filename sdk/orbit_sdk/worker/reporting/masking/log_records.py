"""Masks the records of `logging`, and structlog's events if it is imported."""

import logging
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from orbit_sdk.encoding.safe_text import text_of
from orbit_sdk.worker.reporting.masking.exceptions import masked_exc_info
from orbit_sdk.worker.reporting.masking.values import Mask, mask_for

_STRUCTLOG_KEYS = ("event", "exc_info")


def install() -> None:
    if not isinstance(logging.getLogRecordFactory(), _MaskedRecords):
        logging.setLogRecordFactory(_MaskedRecords())
    structlog = sys.modules.get("structlog")
    if structlog is not None and hasattr(structlog, "get_config"):  # Another thread may still be importing it.
        _wrap_processors(structlog)


class _MaskedRecords:
    """A factory of log records that masks them. Unlike a filter, it covers every logger and handler."""

    def __init__(self) -> None:
        self._create = logging.getLogRecordFactory()

    def __call__(self, *args: Any, **kwargs: Any) -> logging.LogRecord:
        record = self._create(*args, **kwargs)
        error = _error_in(record.exc_info)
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
        mask = mask_for(_error_in(event.get("exc_info"))) if isinstance(event, dict) else None
        if mask is not None:
            event = _masked_exception(event, mask)
            if self.is_renderer:
                event = _masked_values(event, mask)
        return self.process(logger, method, event)


def _masked_exception(event: dict[Any, Any], mask: Mask) -> dict[Any, Any]:
    error = _error_in(event.get("exc_info"))
    return event if error is None else {**event, "exc_info": masked_exc_info(error, mask)}


def _masked_values(event: dict[Any, Any], mask: Mask) -> dict[Any, Any]:
    masked = {}
    for name, value in event.items():
        masked_name = name if name in _STRUCTLOG_KEYS else mask.in_data(name)
        masked[masked_name] = value if name == "exc_info" else mask.in_data(value)
    return masked


def _error_in(exc_info: object) -> BaseException | None:
    match exc_info:
        case (BaseException() as error) | (_, BaseException() as error, _):
            return error
    return sys.exception() if exc_info and not isinstance(exc_info, tuple) else None
