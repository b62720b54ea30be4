"""Replaces the values of a sensitive task's arguments in texts, and finds the mask that applies to a report."""

import json
import re
from collections.abc import Iterator
from functools import cached_property
from typing import Any
from urllib.parse import quote, quote_plus

from orbit_sdk.encoding.safe_text import text_of
from orbit_sdk.encoding.text_forms import printed_forms
from orbit_sdk.models import attempt_scope

# Values that are shorter than this text are not masked: they would match by chance, and the text would grow.
MASK = "***"
_DISTINCT_LENGTH = 8  # A value at least this long is masked even inside a word.
_TOKEN = re.compile(rf"[\w-]{{{_DISTINCT_LENGTH},}}")  # such as the secret part of a link
# Sentry and Celery shorten long texts with "...".
_CUT_TOKEN = re.compile(rf"(?<![\w-]){_TOKEN.pattern}(?=\.\.\.)")
_FIELD_NAME = re.compile(r"[A-Za-z_]+")  # Any other key of a dictionary may be data, such as a token or an address.
_CALL_MEMBERS = {"id", "args", "kwargs", "priority", "typed"}
_ATTACHED = "_orbit_mask"


class Mask:
    """Without `in_logging`, a mask applies only where the SDK calls it, and not to log records or Sentry."""

    def __init__(self, payload: object, *, in_logging: bool = True) -> None:
        self.in_logging = in_logging
        self._values = set(values_in(_secret_part(payload)))  # They are copied, because the task may change them later.

    def add(self, values: set[str]) -> None:
        self._values = self._values | values
        vars(self).pop("_forms", None)

    def __call__(self, text: str) -> str:
        """A short value is masked only as a whole word: 123 is not masked in 41235."""
        for form in self._forms:
            if len(form) >= _DISTINCT_LENGTH:
                text = text.replace(form, MASK)
            elif form in text:
                text = re.sub(rf"(?<![0-9A-Za-z]){re.escape(form)}(?![0-9A-Za-z])", MASK, text)
        return _CUT_TOKEN.sub(self._masked_part, text) if "..." in text else text

    def _masked_part(self, token: re.Match[str]) -> str:
        return MASK if any(token[0] in form for form in self._forms) else token[0]

    def in_data(self, value: object, within: tuple[int, ...] = ()) -> object:
        """Return a masked copy. `within` has the ids of the enclosing containers, because data can contain itself."""
        if id(value) in within:
            return MASK
        within = (*within, id(value))
        if isinstance(value, dict | frozendict):
            members = {self.in_data(name): self.in_data(item, within) for name, item in value.items()}
            return members if isinstance(value, dict) else frozendict(members)
        if isinstance(value, list) or type(value) is tuple:
            items = [self.in_data(item, within) for item in value]
            return items if isinstance(value, list) else tuple(items)
        text = text_of(value)
        # An object's `repr` may show an argument that its `str` does not. The text of a list has its items' `repr`.
        with_repr = "" if isinstance(value, str) else text_of([value])
        hidden = self(text)
        is_harmless = hidden == text and self(with_repr) == with_repr
        return value if is_harmless else hidden

    def attach_to(self, error: BaseException) -> None:
        """Apply this mask to the reports about `error`, wherever it is caught."""
        vars(error).setdefault(_ATTACHED, self)

    def __reduce__(self) -> tuple[Any, ...]:
        # A mask is unpickled as False. A pickled exception must not contain the values, or need the SDK to be loaded.
        return bool, ()

    @cached_property
    def _forms(self) -> list[str]:
        # Longest first, so that masking a short form leaves no part of a longer one visible.
        forms: set[str] = set()
        for value in self._values:
            encoded = value.encode(errors="replace")
            escaped = (repr(value)[1:-1], repr(encoded)[2:-1], json.dumps(value)[1:-1])
            forms.update((value, *escaped, quote(encoded), quote_plus(encoded), *_TOKEN.findall(value)))
            forms.update(printed_forms(value))
        return sorted((form for form in forms if len(form) >= len(MASK)), key=lambda form: (-len(form), form))


def _secret_part(payload: object) -> object:
    """Return the payload without the members that logs must keep, such as a task's name and its result's ID."""
    match payload:
        case {"celery": {"reference": str()}, **arguments}:  # A Celery task's name and ID are in the member "celery".
            payload = arguments
    if isinstance(payload, dict) and {"args", "kwargs"} <= payload.keys() <= _CALL_MEMBERS:
        return [payload["args"], payload["kwargs"]]
    return payload


def values_in(value: object, within: tuple[int, ...] = ()) -> Iterator[str]:
    # Celery's arguments can be any objects, and can contain themselves.
    if id(value) in within or isinstance(value, bool | None):
        return
    if isinstance(value, frozendict):
        yield from values_in(dict(value), (*within, id(value)))
    elif isinstance(value, dict):
        yield from (key for key in map(text_of, dict.keys(value)) if not _FIELD_NAME.fullmatch(key))
        yield from values_in(list(value.values()), (*within, id(value)))
    elif isinstance(value, list | tuple | set | frozenset):
        for item in value:
            yield from values_in(item, (*within, id(value)))
    elif isinstance(value, bytes):
        yield from (value.decode(errors="replace"), repr(value)[2:-1])
    else:
        yield text_of(value)


def mask_for(error: BaseException | None = None) -> Mask | None:
    current = attempt_scope.current().mask
    if isinstance(current, Mask) and current.in_logging:
        return current
    for linked_error in with_causes(error):
        attached: Mask | None = vars(linked_error).get(_ATTACHED)
        if attached:  # Pickling turns a mask into False.
            return attached
    return None


def with_causes(error: BaseException | None) -> Iterator[BaseException]:
    unvisited = [error]
    seen = set()
    while unvisited:
        current = unvisited.pop()
        if not isinstance(current, BaseException) or id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        unvisited += [current.__cause__, current.__context__]
        if isinstance(current, BaseExceptionGroup):
            unvisited += current.exceptions
