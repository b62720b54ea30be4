r"""Finds text in stored JSON, and tasks by the complete value of one of their arguments.

A user types `"city": "Köln"`, but the database may have `"city":"K\u00f6ln"`. So a search tries each spelling of the
text, and also compares both sides without their whitespace.

Payloads are stored as text, and the engines' JSON functions each refuse some valid documents. So the search for an
argument is a regular expression, in the syntax that all engines share. `_balanced` matches JSON text that closes
whatever it opens.
"""

import json
import re
from typing import Any, Final

from django.db.models import Q, Transform, Value
from django.db.models.functions import Lower, StrIndex, Substr
from django.db.models.lookups import Regex

from tasks_app.contract.celery_calls import MESSAGE_MARK, SHOWN_MARK
from tasks_app.fields import LongTextField

_PUNCTUATION: Final = re.compile(r"[{}\[\],:]")
_WHITESPACE: Final = re.compile(r"[ \t\r\n]")
_ANY_WHITESPACE: Final = r"(?:\s|\\[nrt])+"  # Pages show a line break in a string as a space.
_NOT_IN_NAME: Final = r'(?![^"\\]*"\s*:)'  # A colon follows the string of a member's name.
VALUE_CHARACTERS_MAX: Final = 200  # of the text in `value_contains`. The engines limit the size of a pattern.
_PHRASES_MAX: Final = 50  # SQLite limits the size of a condition.
# Matches the tasks whose payload is not hidden. `is_sensitive` is true or NULL. Every Celery message contains the text
# MESSAGE_MARK, and it also contains SHOWN_MARK if its caller has hidden nothing.
HAS_SHOWN_PAYLOAD: Final = Q(is_sensitive=None) & (~Q(payload__contains=MESSAGE_MARK) | Q(payload__contains=SHOWN_MARK))

# The limits of a search for an argument. The engines limit the size of a pattern, and MySQL the work of one match.
TERM_CHARACTERS_MAX: Final = 128
PAYLOAD_CHARACTERS_MAX: Final = 10_000  # Only this much of each payload is searched.
_DEPTH_MAX: Final = 8  # how deeply the arguments before the match may be nested; the pattern cannot recurse

_NAMED: Final = re.compile(r"([^\W\d][\w-]*)\s*=\s*([^=].*)")  # name=value
_NUMBER: Final = re.compile(r"-?[0-9]+(\.[0-9]+)?")
_QUOTED: Final = re.compile(r"""(["'])(.*)\1""")
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_CONSTANTS: Final = {"true": "true", "false": "false", "null": "null", "none": "null"}
_STRING: Final = r'"[^"\\]*(?:\\.[^"\\]*)*"'
_PLAIN: Final = r'[^"\[\]\{\}]*'  # text without strings and brackets
# The start of the object in which Orbit or Celery wraps a value that JSON lacks, such as a UUID.
_TYPE_MARK: Final = r'\{\s*(?:"\$orbit\.typed"|"__type__"\s*:\s*"[^"]*"\s*,\s*"__value__")\s*:\s*'


class _CeleryHeaders(Transform):
    """The part of a Celery message that has its ID, `argsrepr` and `kwargsrepr`."""

    lookup_name = "celery_headers"

    def as_sql(self, compiler: Any, connection: Any, *args: Any, **kwargs: Any) -> Any:
        rest = Substr(self.lhs, StrIndex(self.lhs, Value(MESSAGE_MARK)))
        headers = Substr(rest, 1, StrIndex(rest, Value('},"properties":{')))
        return compiler.compile(headers.resolve_expression(compiler.query))


class _Unspaced(Transform):
    lookup_name = "unspaced"
    template = "REPLACE(REPLACE(REPLACE(REPLACE(%(expressions)s, ' ', ''), '\t', ''), '\r', ''), '\n', '')"


LongTextField.register_lookup(_CeleryHeaders)
LongTextField.register_lookup(Lower)
LongTextField.register_lookup(_Unspaced)


def json_contains(field: str, text: str) -> Q:
    """Matches JSON that contains `text`, with any whitespace around JSON's punctuation."""
    pieces = _PUNCTUATION.split(text)
    # A *phrase* is a piece between punctuation marks that has whitespace inside, such as `"New York"`.
    phrases = sorted({piece.strip() for piece in pieces if _WHITESPACE.search(piece.strip())})
    as_typed = _in_any_spelling(f"{field}__contains", text)
    # Without punctuation, the text has no optional whitespace. With too many phrases, the condition would be too large.
    if len(pieces) == 1 or len(phrases) > _PHRASES_MAX:
        return as_typed
    unspaced = _in_any_spelling(f"{field}__unspaced__contains", _WHITESPACE.sub("", text))
    # Ignoring all whitespace would let "a b" match "ab", so each phrase must also occur with its own spaces.
    return as_typed | Q(unspaced, *(_in_any_spelling(f"{field}__contains", phrase) for phrase in phrases))


def payload_contains(text: str) -> Q:
    """Matches the tasks whose shown payload contains `text`. Of a hidden Celery message, only the headers count."""
    # In a `chord_unlock` task that Orbit 1.6.0 stored, the headers quote another task's arguments, which may be hidden.
    in_headers = json_contains("payload__celery_headers", text) & ~Q(payload__contains='"task":"celery.chord_unlock"')
    return json_contains("payload", text) & (HAS_SHOWN_PAYLOAD | Q(in_headers, is_sensitive=None))


def value_contains(field: str, text: str) -> Q:
    """Matches JSON with a value that contains `text`, in upper or lower case. The names of members do not count.

    It needs a regular expression, because LOWER() does not change the letter that an escape stands for, and on SQLite
    changes only ASCII.
    """
    words = text[:VALUE_CHARACTERS_MAX].split()
    pattern = _ANY_WHITESPACE.join("".join(map(_in_any_case, word)) for word in words)
    # This cheaper condition spares most rows the pattern.
    longest_part = max(re.findall("[A-Za-z0-9]*", " ".join(words)), key=len).lower()
    return Q((f"{field}__lower__contains", longest_part), (f"{field}__regex", pattern + _NOT_IN_NAME))


def _in_any_case(character: str) -> str:
    if character.isascii() and character.isalnum():
        return f"[{character.lower()}{character.upper()}]"
    spellings = {r"\\/"} if character == "/" else set()
    for variant in {character, character.lower(), character.upper()}:
        spellings.add(re.escape(json.dumps(variant, ensure_ascii=False)[1:-1]))
        units = re.findall("....", variant.encode("utf-16-be").hex())
        spellings |= {"".join(rf"\\u{case(unit)}" for unit in units) for case in (str.lower, str.upper)}
    return f"(?:{'|'.join(sorted(spellings))})"


def _in_any_spelling(lookup: str, text: str) -> Q:
    return Q(*((lookup, spelling) for spelling in spellings_of(text)), _connector=Q.OR)


def spellings_of(text: str) -> list[str]:
    """Returns the text's forms as a piece of a document, and inside one of its strings, where quotes are escaped."""
    spellings: set[str] = set()
    for plain in (text, json.dumps(text, ensure_ascii=False)[1:-1]):
        escaped = re.sub(r"[^\x00-\x7e]+", lambda letters: json.dumps(letters[0])[1:-1], plain)
        upper_case_hex = re.sub(r"(?<=\\u)[0-9a-f]{4}", lambda digits: digits[0].upper(), escaped)
        # Encoders differ in whether they escape letters outside ASCII, in which case, and whether they escape slashes.
        spellings |= {plain, escaped, upper_case_hex, escaped.replace("/", "\\/")}
    # JSON never contains a raw NUL, and SQLite would cut the pattern there.
    return [spelling for spelling in sorted(spellings) if "\0" not in spelling]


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
