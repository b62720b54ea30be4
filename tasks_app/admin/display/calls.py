"""Shows a task in a list as a call, such as `send_receipt(order=4711)`.

A Celery caller can hide a task's arguments by describing them in the message's headers `argsrepr` and `kwargsrepr`.
Those descriptions are shown in that case, and also if the arguments are not JSON.
"""

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final
from uuid import UUID

from django.db.models import Case, Expression, Q, QuerySet, TextField, Value, When
from django.db.models.functions import Substr
from django.utils.html import format_html
from django.utils.safestring import SafeString

from tasks_app.admin.display.columns import shortened
from tasks_app.admin.display.json_viewer import TOKEN
from tasks_app.contract.celery_calls import SHOWN_MARK, VERSION, celery_call
from tasks_app.contract.idempotency_keys import is_generated_key, label_of
from tasks_app.models import Handler, Task

READ_CHARACTERS_MAX: Final = 2000
VALUE_CHARACTERS_MAX: Final = 40  # A UUID fits.
SHOWN_CHARACTERS_MAX: Final = 160
_ESCAPES: Final = re.compile(r"(?:\\u[0-9a-fA-F]{4})+|\\.")
_REPR_TOKEN: Final = re.compile(r"'(?:[^'\\]|\\.)*'|.", re.DOTALL)  # a Python string, or any one character
_REPR_MEMBER: Final = re.compile(r"'(\w+)': (.*)", re.DOTALL)
# Matches the idempotency keys that Orbit derives for children, for the calls of `on_settled` and `on_failure`, and for
# sensitive tasks. The group `chosen` is the part that the caller wrote, if the key has one.
_DERIVED_KEY: Final = re.compile(r"(?:child|settled|failed|key):[0-9a-f]{32}(?::=(?P<chosen>.+)|:.+)?")
_SPACED: Final = {",": ", ", ":": ": "}
_CALL_BRACKETS: Final = {"args": "[", "kwargs": "{"}

# The SDK marks a decimal with an exponent that no float has: `19.99E-0` for 19.99, and `1E+0003` for 1E+3. Joining the
# groups gives the number without the mark.
_MARKED_DECIMAL: Final = re.compile(r"(-?[\d.]+)(?:E-0|(E[+-])000(\d+))")
_UUID_DIGITS: Final = re.compile(r'"[0-9a-f]{32}"')
_TEXT_TYPES: Final = frozenset({"uuid", "datetime", "date", "time", "decimal"})


def payload_start(*, may_read: bool, among: Sequence[str] | None = None) -> Expression:
    """Returns SQL for the start of a payload. It is empty for a sensitive task, or one that is not `among` the IDs."""
    if not may_read:
        return Value("")
    is_shown = Q(is_sensitive=None) if among is None else Q(is_sensitive=None, pk__in=among)
    # This uses SUBSTR, because with LEFT, PostgreSQL would fetch the whole value. The extra character reveals whether
    # the payload is longer.
    start = Substr("payload", 1, READ_CHARACTERS_MAX + 1)
    is_celery = Q(handler__in=Handler.objects.filter(handler_version=VERSION))  # Every Celery handler has this version.
    # A Celery message with hidden or encoded arguments is read whole, because its call comes from its headers. The
    # sender adds the text SHOWN_MARK if nothing is hidden.
    is_plain = Q(payload__startswith='{"args":', payload__contains=SHOWN_MARK)
    of_celery = Case(When(is_plain, then=start), default="payload", output_field=TextField())
    return Case(
        When(is_shown & is_celery, then=of_celery),
        When(is_shown, then=start),
        default=Value(""),
        output_field=TextField(),
    )


def with_payload_start(tasks: QuerySet[Task], *, may_read: bool) -> QuerySet[Any]:
    return tasks.defer("payload", "result").annotate(payload_start=payload_start(may_read=may_read))


def with_calls(tasks: Iterable[Any]) -> list[tuple[Task, SafeString]]:
    return [(task, call(task.handler.handler, task.payload_start)) for task in tasks]


def call(handler: str, start: str) -> SafeString:
    """Renders `handler(arguments)`. A hidden payload gets no `()`, which would claim that there are no arguments."""
    if not start:
        return format_html("{}", handler)
    return format_html('{}<span class="orbit-arguments">({})</span>', handler, arguments_text(start))


def arguments_text(start: str) -> str:
    celery = celery_call(start)
    if celery is not None and (celery.is_hidden or not celery.has_json):
        described = [
            *_described(celery.argsrepr, brackets=("()", "[]")),
            *_described(celery.kwargsrepr, brackets=("{}",)),
        ]
        return shortened(", ".join(described), SHOWN_CHARACTERS_MAX)
    start = start[: READ_CHARACTERS_MAX + 1]
    is_cut = len(start) > READ_CHARACTERS_MAX
    tokens = unmarked(TOKEN.findall(start))
    if tokens[:1] == ["{"]:  # An object has named arguments. Any other payload is one argument, and null is none.
        arguments, is_cut = _arguments(_members(tokens), is_cut=is_cut)
    else:
        arguments = [] if tokens == ["null"] else [_value(tokens)]
    text = ", ".join(arguments)
    return shortened(text.removesuffix("…") + "…" if is_cut else text, SHOWN_CHARACTERS_MAX)


def chosen_key(key: str | None) -> str | None:
    """Returns the idempotency key as its caller wrote it, or None if Orbit generated it."""
    if not key or is_generated_key(key):
        return None
    derived = _DERIVED_KEY.fullmatch(key)
    return derived["chosen"] if derived else key


def celery_id(handler: Handler, key: str | None, payload: str) -> str | None:
    """Returns the ID that Celery gave a task, or None if it is not a Celery task.

    Both the payload and the idempotency key have the ID, but a replay has no key, and a payload may have been erased.
    """
    if handler.handler_version != VERSION:
        return None
    celery = celery_call(payload)
    return celery.id if celery else label_of(key or "")


def _described(text: str, brackets: tuple[str, ...]) -> Iterator[str]:
    """Splits Celery's `argsrepr` or `kwargsrepr` into arguments, so that `{'to': 'ann'}` gives `to='ann'`.

    A caller can set these headers to any text, so text that is not enclosed in a pair of `brackets` stays in one piece.
    """
    is_split = text[:1] + text[-1:] in brackets
    items = _items(_REPR_TOKEN.findall(text[:READ_CHARACTERS_MAX])) if is_split else [[text]]
    characters_max = VALUE_CHARACTERS_MAX if is_split else SHOWN_CHARACTERS_MAX
    for item in items:
        argument = "".join(item).strip()
        named = _REPR_MEMBER.match(argument)
        name, value = (f"{named[1]}=", named[2]) if named else ("", argument)
        if value:
            yield name + shortened(_visible(value), characters_max)


def _arguments(members: dict[str, list[str]], *, is_cut: bool) -> tuple[list[str], bool]:
    """Returns the text of each argument, and whether the cut may have removed further arguments.

    A payload is a call if it has the array `args` and the object `kwargs`. If it was cut, one of them is enough,
    because the other may come after the cut. The members of any other payload are shown as keyword arguments.
    """
    call_members = [name for name, bracket in _CALL_BRACKETS.items() if members.get(name, [])[:1] == [bracket]]
    has_both = len(call_members) == len(_CALL_BRACKETS)
    positional: list[str] = []
    if has_both or (call_members and is_cut):
        # The cut is in the last member. If `args` and `kwargs` both come before that member, no argument is missing.
        is_cut = is_cut and (not has_both or list(members)[-1] in call_members)
        positional = [_value(item) for item in _items(members.get("args", []))]
        members = _members(members.get("kwargs", []))
    return [*positional, *(f"{name}={_value(value)}" for name, value in members.items())], is_cut


def _members(tokens: list[str]) -> dict[str, list[str]]:
    # The tokens of an item are the quoted name, a colon and the value. A cut can leave an item without a value.
    return {_readable(item[0][1:-1]): item[2:] for item in _items(tokens) if item[2:]}


def _items(tokens: list[str]) -> Iterator[list[str]]:
    item: list[str] = []
    depth = 0
    for piece in tokens[1:]:
        depth += (piece in ("[", "{", "(")) - (piece in ("]", "}", ")"))
        if depth < 0:
            break
        if piece == "," and depth == 0:
            yield item
            item = []
        else:
            item.append(piece)
    if item:
        yield item


def _value(tokens: list[str]) -> str:
    return shortened(_readable("".join(_SPACED.get(piece, piece) for piece in tokens)), VALUE_CHARACTERS_MAX)


def _readable(text: str) -> str:
    """Decodes escaped letters, and escapes invisible characters, which could reorder the text."""
    return _visible(_ESCAPES.sub(_decoded, text))


def _visible(text: str) -> str:
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


def _decoded(match: re.Match[str]) -> str:
    escape = match.group()
    # Encoding the decoded text again leaves letters as they are, but keeps quotes and control characters escaped.
    return json.dumps(json.loads(f'"{escape}"'), ensure_ascii=False)[1:-1] if escape[2:] else escape


def unmarked(tokens: list[str]) -> list[str]:
    """Returns the tokens without marks. Each object is rewritten when it ends, so those inside it are done first."""
    output: list[str] = []
    starts: list[int] = []  # where in `output` each open object begins
    for piece in tokens:
        if piece == "{":
            starts.append(len(output))
        if piece == "}" and starts:
            start = starts.pop()
            output[start:] = _value_in(output[start:]) or [*output[start:], piece]
        else:
            decimal = _MARKED_DECIMAL.fullmatch(piece)
            output.append("".join(decimal.groups("")) if decimal else piece)
    for start in reversed(starts):  # The document was cut off inside these objects.
        output[start:] = _value_in(output[start:]) or output[start:]
    return output


def _value_in(tokens: list[str]) -> list[str] | None:
    """Returns the value that a mark wraps, or None if the object is not a mark. `tokens` lack the closing brace."""
    match tokens:
        case ["{", '"$orbit.typed"', ":", *value] if _is_one_value(value):
            return value
        case ["{", '"__type__"', ":", kind, ",", '"__value__"', ":", *value] if kind[0] == '"' and _is_one_value(value):
            return _celery_value(kind[1:-1], value)
    return None


def _celery_value(kind: str, value: list[str]) -> list[str]:
    match value:
        case ["{", '"hex"', ":", digits, "}"] if kind == "uuid" and _UUID_DIGITS.fullmatch(digits):
            return [f'"{UUID(digits[1:-1])}"']
        case [_] if kind in _TEXT_TYPES:
            return value
        case [text] if kind == "bytes":
            return [f"b{text}"]
    return [kind if kind.isidentifier() else f'"{kind}"', "(", *value, ")"]


def _is_one_value(tokens: list[str]) -> bool:
    depth = 0
    for piece in tokens:
        depth += (piece in ("[", "{")) - (piece in ("]", "}"))
        if piece == "," and depth == 0:
            return False
    return True
