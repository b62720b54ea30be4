"""Stores text in a project's database that lacks some characters, as MariaDB's utf8mb3 lacks emoji."""

import json
import re
from collections.abc import Callable
from typing import Any

_MYSQL_CODES = (1267, 1270, 1300, 1366, 3854, 3988)  # mixed collations, invalid strings and failed conversions
_UNTRANSLATABLE = "22P05"  # on PostgreSQL
_NOT_ASCII = re.compile(r"[^\x00-\x7f]+")


def with_storable_text[ResultT](execute: Callable[..., ResultT], statement: str, *values: Any) -> ResultT:
    try:
        return execute(statement, *values)
    except Exception as error:
        if not is_character_error(error):
            raise
    return execute(statement, *(escaped(value) if isinstance(value, str) else value for value in values))


def is_character_error(error: Exception) -> bool:
    if isinstance(error, UnicodeEncodeError):
        return True
    state = getattr(error.__cause__, "sqlstate", None) or getattr(error.__cause__, "pgcode", None)
    return state == _UNTRANSLATABLE or (bool(error.args) and error.args[0] in _MYSQL_CODES)


def escaped(text: str) -> str:
    """Return the text in ASCII, with JSON's escapes. A JSON document keeps its value."""
    return _NOT_ASCII.sub(lambda match: json.dumps(match[0])[1:-1], text)
