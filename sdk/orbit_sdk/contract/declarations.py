"""The vocabulary of declarations, and the check of their values.

A field has two kinds of requirement, which are checked separately so that callers can refuse them in different ways:

- *Structure*: the members, their JSON types, and the annotations `count` and `form`. Decoding checks it.
- *Values*: the annotations that `rule` makes, and the method `conflicts`. `value_faults` checks them.

The published schemas are derived from each annotation's JSON Schema keywords.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, Optional, TypeVar

from msgspec import UNSET, Meta, Raw, Struct, defstruct, inspect, structs

from .json_rules import quote_key
from .limits import NAME_LENGTH_MAX

T = TypeVar("T")
_PLAIN_KEY = re.compile(r"[A-Za-z0-9_]{1,64}", re.ASCII)

# A member that may be left out, and then reads as None, but must not be `null`. One that may be `null` is `T | None`.
if TYPE_CHECKING:
    type Omittable[T] = Optional[T]  # noqa: UP045
else:
    Omittable = Annotated[T, "omittable"]


class Fault(NamedTuple):
    """A rule that a field breaks. `variables` are the rule's parameters, such as `maximum`."""

    field: str
    reason: str
    variables: Mapping[str, object] = {}
    is_too_large: bool = False  # The API has a separate error code for this.

    def at(self, path: str) -> Fault:
        """Return the fault with `path` in front of its field, so that "name" becomes "items[3].name"."""
        separator = "." if path and self.field and not self.field.startswith("[") else ""
        return self._replace(field=f"{path}{separator}{self.field}")

    def detail(self) -> dict[str, Any]:
        return {"field": self.field, "reason": self.reason, **self.variables}


class Message(Struct, forbid_unknown_fields=True, omit_defaults=True):
    def conflicts(self) -> Iterable[Fault | None]:
        """Return the faults that depend on several members. Each replaces the other faults of its field."""
        return ()


def part_of(declaration: type[Message], name: str, members: Iterable[str]) -> type[Message]:
    """Make a new declaration with only these members of `declaration`, and without its `conflicts`."""
    fields = {field.name: (field.name, field.type, field.default) for field in structs.fields(declaration)}
    return defstruct(name, [fields[member] for member in members], bases=(Message,), kw_only=True)  # type: ignore[return-value]


Check = Callable[[Any], Fault | None]


def doc(description: str) -> Meta:
    return Meta(description=description)


def count(lowest: int, highest: int) -> Meta:
    """The number of a collection's elements, as part of the structure. `at_most` is the rule for values."""
    return Meta(min_length=lowest or None, max_length=highest)


def form(pattern: str, reason: str) -> Meta:
    """The form of a string, as part of the structure. `pattern` must match the whole string."""
    published = {"pattern": f"^{pattern}$"}  # JSON Schema has no `\Z`, and Python's `$` allows a final line break.
    return Meta(pattern=rf"^{pattern}\Z", extra={"reason": reason}, extra_json_schema=published)


def rule(check: Check, **keywords: Any) -> Meta:
    """A rule for a value, and the JSON Schema keywords that describe it. A type has at most one."""
    return Meta(extra={"check": check}, extra_json_schema=keywords)


def range_fault(field: str, value: int | None, lowest: int, highest: int) -> Fault | None:
    if value is None or lowest <= value <= highest:
        return None
    reason = f"must be {lowest}" if lowest == highest else f"must be {lowest} to {highest}"
    return Fault(field, reason, {"minimum": lowest, "maximum": highest})


def between(lowest: int, highest: int) -> Meta:
    return rule(lambda value: range_fault("", value, lowest, highest), minimum=lowest, maximum=highest)


def length(lowest: int, highest: int) -> Meta:
    fault = Fault("", f"must be {lowest} to {highest} characters", {"minimum": lowest, "maximum": highest})
    return rule(lambda text: None if lowest <= len(text) <= highest else fault, minLength=lowest, maxLength=highest)


def at_most(highest: int) -> Meta:
    fault = Fault("", f"must have at most {highest} elements", {"maximum": highest})
    return rule(lambda elements: None if len(elements) <= highest else fault, maxItems=highest)


def choice(values: Iterable[str]) -> Meta:
    allowed = [str(value) for value in values]
    fault = Fault("", f"must be one of {', '.join(allowed)}", {"allowed": allowed})
    return rule(lambda text: None if text in allowed else fault, enum=allowed)


def matching(pattern: str, reason: str) -> Meta:
    matches = re.compile(pattern).fullmatch
    return rule(lambda text: None if matches(text) else Fault("", reason), pattern=f"^{pattern}$")


def size(bytes_max: int) -> Meta:
    """The size of a JSON value as it was sent, which is `Raw` or its text."""
    fault = Fault("", f"must be at most {bytes_max} bytes as sent", {"limit": bytes_max}, is_too_large=True)

    def check(value: Raw | str) -> Fault | None:
        return None if len(value.encode() if isinstance(value, str) else value) <= bytes_max else fault

    return rule(check, description=f"Any JSON value, at most {bytes_max} bytes as sent. Numbers are preserved exactly.")


def printable(length_max: int) -> Meta:
    def check(text: str) -> Fault | None:
        reason = printable_fault(text, length_max=length_max)
        return None if reason is None else Fault("", reason)

    return rule(check, minLength=1, maxLength=length_max)


def printable_fault(text: str, *, length_max: int) -> str | None:
    # The only allowed space is U+0020, because two names that differ in the width of a space would look the same.
    if not text:
        return "must not be empty"
    if len(text) > length_max:
        return f"must be at most {length_max} characters long"
    if not text.isprintable():
        return "must not contain control, format, private or unassigned characters, or whitespace other than U+0020"
    if text.startswith(" ") or text.endswith(" "):
        return "must not begin or end with a space"
    return None


ID_PATTERN = "[0-9a-f]{32}"
ID_RULE = "must be an id: 32 lower-case hex digits"
Id = Annotated[str, form(ID_PATTERN, ID_RULE)]
Name = Annotated[str, printable(NAME_LENGTH_MAX)]
Revision = Annotated[str, form("[1-9][0-9]{0,18}", 'must be a revision: a decimal number such as "7"')]


def child_path(path: str, key: str) -> str:
    if _PLAIN_KEY.fullmatch(key) is None:
        return f"{path}[{quote_key(key)}]"
    return f"{path}.{key}" if path else key


def unwrapped(info: inspect.Type) -> tuple[inspect.Type, Mapping[str, Any], bool]:
    """Return a type without its annotations and `| None`, the annotations' `extra`, and whether it may be `null`."""
    if isinstance(info, inspect.Metadata):
        inner, extra, is_nullable = unwrapped(info.type)
        return inner, {**extra, **(info.extra or {})}, is_nullable
    if isinstance(info, inspect.UnionType) and info.includes_none and len(info.types) == 2:
        (other,) = (member for member in info.types if not isinstance(member, inspect.NoneType))
        inner, extra, _ = unwrapped(other)
        return inner, extra, True
    return info, {}, False


def value_faults(message: Message, path: str = "", **rules: Meta) -> list[Fault]:
    """Return every rule that the values of the message at `path` break. `rules` replace those of the named fields."""
    faults: list[Fault] = []
    for name, key, check in _field_checks(type(message)):
        value = getattr(message, name)
        if value is None or value is UNSET:
            continue
        if name in rules:
            check = (rules[name].extra or {})["check"]
        found = check(value)
        if not found:
            continue
        if isinstance(found, Fault):
            faults.append(found.at(key))
        else:
            faults += [fault.at(key) for fault in found]
    for conflict in filter(None, message.conflicts()):
        faults = [*(fault for fault in faults if fault.field != conflict.field), conflict]
    return faults and [fault.at(path) for fault in faults]


_NestedCheck = Callable[[Any], Fault | list[Fault] | None]


@cache
def _field_checks(declaration: type[Message]) -> tuple[tuple[str, str, _NestedCheck], ...]:
    info = inspect.type_info(declaration)
    assert isinstance(info, inspect.StructType)
    checks = ((field.name, field.encode_name, _check_of(field.type)) for field in info.fields)
    return tuple((name, key, check) for name, key, check in checks if check is not None)


def _check_of(annotated: inspect.Type) -> _NestedCheck | None:
    """Return one check for a type's own rule and those of its members or elements, or None if it has no rules."""
    info, extra, _ = unwrapped(annotated)
    own: Check | None = extra.get("check")
    if isinstance(info, inspect.StructType):
        has_rules = _field_checks(info.cls) or getattr(info.cls, "conflicts", None) is not Message.conflicts
        return value_faults if has_rules else None
    element_check = _check_of(info.item_type) if isinstance(info, inspect.CollectionType) else None
    if element_check is None:
        return own
    return lambda elements: (own and own(elements)) or list(_element_faults(element_check, elements))


def _element_faults(check: _NestedCheck, elements: Iterable[Any]) -> Iterator[Fault]:
    for index, element in enumerate(elements):
        found = check(element)
        for fault in [found] if isinstance(found, Fault) else found or ():
            yield fault.at(f"[{index}]")
