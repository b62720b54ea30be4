"""Refuses what Python's `json` accepts and Orbit does not: duplicate keys, `NaN` and lone surrogates."""

import json
import re
from collections.abc import Callable
from itertools import chain, compress
from operator import itemgetter, ne
from typing import Any, Final, NoReturn

_KEY_SHOWN_MAX: Final = 64
_SURROGATE_PAIR: Final = re.compile(r"\\u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}")
_SURROGATE: Final = re.compile(r"\\u[dD][89a-fA-F]")


class NotStrict(ValueError):
    """A document has a duplicate key, `NaN` or `Infinity`."""


class DuplicateKey(NotStrict):
    def __init__(self, key: str) -> None:
        super().__init__(f"the key {quote_key(key)} occurs twice in one object")


def strict_decoder(*, parse_int: Callable[[str], Any], parse_float: Callable[[str], Any]) -> json.JSONDecoder:
    """Return a decoder that raises NotStrict. The functions receive each number's text."""
    return json.JSONDecoder(
        object_pairs_hook=object_of, parse_int=parse_int, parse_float=parse_float, parse_constant=_refuse_constant
    )


def object_of(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) != len(pairs):
        # The dictionary has the keys in the same order as the pairs, up to the first repeated one.
        differs = map(ne, map(itemgetter(0), pairs), chain(members, [None]), strict=False)
        raise DuplicateKey(next(compress(pairs, differs))[0])
    return members


def _refuse_constant(word: str) -> NoReturn:
    raise NotStrict(f"{word} is not a JSON value")


def lone_surrogate_at(text: str) -> int | None:
    """Return the offset of the first escaped surrogate that is not part of a pair."""
    if "\\ud" not in text and "\\uD" not in text:
        return None
    # Without the escaped backslashes, each backslash begins an escape. The replacements keep the offsets.
    without_pairs = _SURROGATE_PAIR.sub(" " * len(r"\ud83d\ude00"), text.replace("\\\\", "  "))
    lone = _SURROGATE.search(without_pairs)
    return None if lone is None else lone.start()


def quote_key(key: str) -> str:
    return json.dumps(key if len(key) <= _KEY_SHOWN_MAX else key[:_KEY_SHOWN_MAX] + "…")
