"""Finds text in stored JSON, which has the escapes and the whitespace that its sender chose.

A user types `"city": "Köln"`, but the database may have `"city":"K\\u00f6ln"`. So a search tries each spelling of the
text, and also compares both sides without their whitespace.
"""

import json
import re
from typing import Any, Final

from django.db.models import Q, Transform, Value
from django.db.models.functions import Lower, StrIndex, Substr

from tasks_app.contract.celery_calls import MESSAGE_MARK, SHOWN_MARK
from tasks_app.fields import LongTextField

_PUNCTUATION: Final = re.compile(r"[{}\[\],:]")
_WHITESPACE: Final = re.compile(r"[ \t\r\n]")
_ANY_WHITESPACE: Final = r"(?:\s|\\[nrt])+"  # Pages show a line break in a string as a space.
_NOT_IN_NAME: Final = r'(?![^"\\]*"\s*:)'  # A colon follows the string of a member's name.
VALUE_CHARACTERS_MAX: Final = 200  # The engines limit the size of a pattern.
_PHRASES_MAX: Final = 50  # SQLite limits the size of a condition.
# Matches the tasks whose payload is not hidden. `is_sensitive` is true or NULL. Every Celery message contains the text
# MESSAGE_MARK, and it also contains SHOWN_MARK if its caller has hidden nothing.
HAS_SHOWN_PAYLOAD: Final = Q(is_sensitive=None) & (~Q(payload__contains=MESSAGE_MARK) | Q(payload__contains=SHOWN_MARK))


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
    phrases = sorted({piece.strip() for piece in pieces if _WHITESPACE.search(piece.strip())})
    as_typed = _in_any_spelling(f"{field}__contains", text)
    # Without punctuation, the text has no optional whitespace. With too many phrases, the condition would be too large.
    if len(pieces) == 1 or len(phrases) > _PHRASES_MAX:
        return as_typed
    unspaced = _in_any_spelling(f"{field}__unspaced__contains", _WHITESPACE.sub("", text))
    # Ignoring all whitespace would let "a b" match "ab", so each phrase must also occur with its own spaces.
    return as_typed | Q(unspaced, *(_in_any_spelling(f"{field}__contains", phrase) for phrase in phrases))


def payload_contains(text: str) -> Q:
    """Matches the tasks whose payload contains `text`. Of a hidden Celery message, only the headers are searched."""
    # `chord_unlock` is excluded, because in the form that 1.6.0 stored, its headers quote the arguments of the chord's
    # body, which may be hidden.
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
    """The text may be a piece of the document itself, or be inside one of its strings, where quotes are escaped."""
    spellings: set[str] = set()
    for plain in (text, json.dumps(text, ensure_ascii=False)[1:-1]):
        escaped = re.sub(r"[^\x00-\x7e]+", lambda letters: json.dumps(letters[0])[1:-1], plain)
        upper_case_hex = re.sub(r"(?<=\\u)[0-9a-f]{4}", lambda digits: digits[0].upper(), escaped)
        # Encoders differ in whether they escape letters outside ASCII, in which case, and whether they escape slashes.
        spellings |= {plain, escaped, upper_case_hex, escaped.replace("/", "\\/")}
    # JSON never contains a raw NUL, and SQLite would cut the pattern there.
    return [spelling for spelling in sorted(spellings) if "\0" not in spelling]
