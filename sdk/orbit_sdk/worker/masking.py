"""Keeps the arguments of a sensitive task out of its errors, its progress messages and all log records."""

import json
import logging
import re
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import Any
from urllib.parse import quote, quote_plus

from orbit_sdk import attempt_scope
from orbit_sdk.encoding.safe_text import text_of
from orbit_sdk.encoding.text_forms import printed_forms

MASK = "***"  # Shorter values stay: they would match by chance, and masking them would make a text longer.
_DISTINCT_LENGTH = 8  # A value of this length is masked even inside a word.
_TOKEN = re.compile(rf"[\w-]{{{_DISTINCT_LENGTH},}}")  # such as the secret part of a link
_FIELD_NAME = re.compile(r"[A-Za-z_]+")  # Any other key of a dictionary may be data, such as a token or an address.
_CALL_MEMBERS = {"id", "args", "kwargs", "priority", "typed"}


def masking(payload: object, *, when: bool) -> AbstractContextManager[None]:
    """The context in which `masked` and `logging` hide the values in `payload`."""
    if not when:
        return nullcontext()
    _mask_records()
    scope = attempt_scope.current()
    return attempt_scope.entered(scope._replace(mask=scope.mask or _Mask(payload)))


def also_masking(values: set[str], *, in_logging: bool) -> AbstractContextManager[None]:
    """For values that the payload does not show. A mask that already applies keeps them after the block."""
    scope = attempt_scope.current()
    mask = scope.mask if isinstance(scope.mask, _Mask) else _Mask(None, in_logging=in_logging)
    mask.add(values)
    if in_logging:
        _mask_records()
    return attempt_scope.entered(scope._replace(mask=mask))


def masks_logging() -> bool:
    mask = attempt_scope.current().mask
    return isinstance(mask, _Mask) and mask.in_logging


def _mask_records() -> None:
    if not isinstance(logging.getLogRecordFactory(), _MaskedRecords):
        logging.setLogRecordFactory(_MaskedRecords())


def masked(text: str) -> str:
    mask = attempt_scope.current().mask
    return text if mask is None else mask(text)


def masked_json(value: object) -> object:
    """A copy in which every key, and every other value whose text has an argument, is masked text."""
    if isinstance(value, dict):
        return {masked_json(name): masked_json(item) for name, item in value.items()}
    if isinstance(value, list):
        return [masked_json(item) for item in value]
    text = text_of(value)
    return value if (hidden := masked(text)) == text else hidden


class _Mask:
    def __init__(self, payload: object, *, in_logging: bool = True) -> None:
        self.in_logging = in_logging
        match payload:
            case {"celery": {"reference": str()}, **arguments}:  # Logs must keep the task's name and Celery's ID.
                payload = arguments
        if isinstance(payload, dict) and {"args", "kwargs"} <= payload.keys() <= _CALL_MEMBERS:
            payload = [payload["args"], payload["kwargs"]]  # Logs must keep the result's ID.
        self._values = set(values_in(payload))  # The task may change its payload later.

    def add(self, values: set[str]) -> None:
        self._values = self._values | values
        vars(self).pop("_forms", None)

    def __call__(self, text: str) -> str:
        for form in self._forms:
            if len(form) >= _DISTINCT_LENGTH:
                text = text.replace(form, MASK)
            elif form in text:
                text = re.sub(rf"(?<![0-9A-Za-z]){re.escape(form)}(?![0-9A-Za-z])", MASK, text)
        return text

    @cached_property
    def _forms(self) -> list[str]:
        """The ways in which a text may quote a value, longest first."""
        forms: set[str] = set()
        for value in self._values:
            encoded = value.encode(errors="replace")
            escaped = (repr(value)[1:-1], repr(encoded)[2:-1], json.dumps(value)[1:-1])
            forms.update((value, *escaped, quote(encoded), quote_plus(encoded), *_TOKEN.findall(value)))
            forms.update(printed_forms(value))
        return sorted((form for form in forms if len(form) >= len(MASK)), key=lambda form: (-len(form), form))


def values_in(value: object, within: tuple[int, ...] = ()) -> Iterator[str]:
    """The texts to mask. Celery's arguments can be any objects, and can contain themselves."""
    if id(value) in within or isinstance(value, bool | None):
        return
    if isinstance(value, dict):
        yield from (key for key in map(text_of, dict.keys(value)) if not _FIELD_NAME.fullmatch(key))
        yield from values_in(list(value.values()), (*within, id(value)))
    elif isinstance(value, list | tuple | set | frozenset):
        for item in value:
            yield from values_in(item, (*within, id(value)))
    elif isinstance(value, bytes):
        yield from (value.decode(errors="replace"), repr(value)[2:-1])
    else:
        yield text_of(value)


class _MaskedRecords:
    """A factory of log records. Unlike a filter, it covers every logger and handler."""

    def __init__(self) -> None:
        self._create = logging.getLogRecordFactory()

    def __call__(self, *args: Any, **kwargs: Any) -> logging.LogRecord:
        record = self._create(*args, **kwargs)
        if not masks_logging():
            return record
        if isinstance(record.msg, dict):  # The formatters of structured logging need it to stay a dict.
            record.msg = masked_json(record.msg)
        else:
            record.msg, record.args = masked(_message_of(record)), ()
        if record.exc_info and record.exc_info[1] is not None:
            # Only text is passed on, because error mail and error trackers read the variables of a traceback.
            record.exc_text, record.exc_info = masked(logging.Formatter().formatException(record.exc_info)), None
        return record


def _message_of(record: logging.LogRecord) -> str:
    try:
        return record.getMessage()
    except Exception as error:  # A call of `logging` must not raise, and its own report would print the arguments.
        return f"{text_of(record.msg)} (formatting it raised {type(error).__name__})"
