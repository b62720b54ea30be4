"""Finds tasks by the complete value of one of their arguments.

Payloads are stored as text, and the engines' JSON functions each refuse some valid documents. So the search is a
regular expression, in the syntax that all engines share.
"""

import re
from typing import Final

from django.db.models import Q
from django.db.models.functions import Substr
from django.db.models.lookups import Regex

from tasks_app.admin.lists.json_search import HAS_SHOWN_PAYLOAD, spellings_of
from tasks_app.fields import LongTextField

# The engines limit the size of a pattern, and MySQL the work of one match.
TERM_CHARACTERS_MAX: Final = 128
PAYLOAD_CHARACTERS_MAX: Final = 10_000
_DEPTH_MAX: Final = 8  # how deeply the arguments before the match may be nested; the pattern cannot recurse

_NAMED: Final = re.compile(r"([^\W\d][\w-]*)\s*=\s*([^=].*)")  # name=value
_NUMBER: Final = re.compile(r"-?[0-9]+(\.[0-9]+)?")
_QUOTED: Final = re.compile(r"""(["'])(.*)\1""")
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_CONSTANTS: Final = {"true": "true", "false": "false", "null": "null", "none": "null"}
_STRING: Final = r'"[^"\\]*(?:\\.[^"\\]*)*"'
_PLAIN: Final = r'[^"\[\]\{\}]*'
# The start of the object in which Orbit or Celery wraps a value that JSON lacks, such as a UUID.
_TYPE_MARK: Final = r'\{\s*(?:"\$orbit\.typed"|"__type__"\s*:\s*"[^"]*"\s*,\s*"__value__")\s*:\s*'


def has_argument(term: str) -> Q:
    """Matches the tasks with this argument.

    A *call* is a payload with `args` and `kwargs`. In any other payload, the members count as keyword arguments:

        term          matches a call with                  matches another payload
        order_id=22   "kwargs": {…, "order_id": 22}        {…, "order_id": 22}
        22            any keyword, or "args": […, 22]      any member, or the whole payload 22

    The patterns skip only whole values, so a 22 that is nested inside another argument does not match.
    """
    named = _NAMED.fullmatch(term)
    literals = _literals(named[2] if named else term)
    value = _value_pattern(literals)
    others = _balanced(_DEPTH_MAX)
    name = _any_of(_strings(named[1])) if named else _STRING
    member = rf"\{{{others}{name}\s*:\s*{value}[,\}}]"
    in_call = rf'"kwargs"\s*:\s*{member}'
    in_other = member
    if not named:
        # A term without a name also matches an item of `args`, or a payload that is only this value.
        in_call += rf'|"args"\s*:\s*\[(?:{others},)?\s*{value}[,\]\}}]'
        in_other += rf"|{value}$"
    is_call = Q(payload__contains='"args"') & Q(payload__contains='"kwargs"')
    # This cheaper condition spares most payloads the patterns.
    has_text = Q(*(("payload__contains", literal) for literal in literals), _connector=Q.OR)
    earlier_members = _balanced(_DEPTH_MAX + 1)
    matches_call = _starts_with(rf"\{{{earlier_members}(?:{in_call})")
    matches_other = ~is_call & _starts_with(in_other)
    return has_text & HAS_SHOWN_PAYLOAD & (matches_call | matches_other)


def value_of_named(term: str) -> str | None:
    named = _NAMED.fullmatch(term)
    return named[2] if named else None


def _literals(search_value: str) -> list[str]:
    """Returns the JSON texts that a typed value can stand for. Quotes limit it to strings."""
    quoted = _QUOTED.fullmatch(search_value)
    text = quoted[2] if quoted else search_value
    literals = _strings(text)
    if _UUID.fullmatch(text):
        literals += _strings(text.replace("-", ""))  # as Celery writes it
    elif _NUMBER.fullmatch(search_value):
        literals.append(search_value)
    elif search_value.lower() in _CONSTANTS:
        literals.append(_CONSTANTS[search_value.lower()])
    return literals


def _value_pattern(literals: list[str]) -> str:
    """Matches any of the literals, also after `_TYPE_MARK`, in Celery's `{"hex": …}`, or with a decimal's `E-0`."""
    return rf'(?:{_TYPE_MARK}(?:\{{\s*"hex"\s*:\s*)?)?{_any_of(literals)}(?:E-0)?\s*'


def _balanced(depth: int) -> str:
    nested = rf"|[\[\{{]{_balanced(depth - 1)}[\]\}}]" if depth else ""
    return f"{_PLAIN}(?:(?:{_STRING}{nested}){_PLAIN})*"


def _strings(text: str) -> list[str]:
    return [f'"{spelling}"' for spelling in spellings_of(text)]


def _any_of(texts: list[str]) -> str:
    return f"(?:{'|'.join(map(re.escape, texts))})"


def _starts_with(pattern: str) -> Q:
    start = Substr("payload", 1, PAYLOAD_CHARACTERS_MAX, output_field=LongTextField())
    return Q(Regex(start, rf"^\s*(?:{pattern})"))
