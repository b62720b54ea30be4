"""Decides whether a submission that repeats an idempotency key is the same call, and which of its options differ.

A call's *identity* is its task's name, its arguments and its start time. Another identity is always a conflict. Its
*options* can change in a deploy, so the sender decides whether they count.

Orbit stores a call's *digest* with the key, because the key outlasts the task. It is a hash of the identity, followed
by a short hash of each option. Digests are stored, so their form cannot change.
"""

import hashlib
import json
import re
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple, Self

# The members of a submission that a task's definition can set.
OPTIONS = (
    "queue_id", "handler_version", "priority", "retry", "attempt_timeout_ms", "expires_in_ms", "resource_key",
    "fairness_key", "debounce", "unique_key", "sensitive", "sequence_key",
)  # fmt: skip
DJANGO_PRIORITIES = range(-100, 101)
_IDENTITY = ("handler", "payload_version", "available_at", "delay_ms", "parent_task_id")
_ARGUMENTS = ("args", "kwargs", "typed")
_IDENTITY_DIGITS, _OPTION_DIGITS = 32, 8
_DERIVED = re.compile("args:[0-9a-f]{32}")
_DECIMAL_MARK = re.compile(r"E-0$|(?<=E[+-])000")  # `MarkedDecimal` writes it.


class Call(NamedTuple):
    identity: Mapping[str, object]
    options: Mapping[str, object]

    @classmethod
    def of(cls, submission: Mapping[str, object], payload: Mapping[str, str]) -> Self:
        """`submission` must have its defaults, and `payload` the canonical text of each member."""
        identity = {name: submission.get(name) for name in _IDENTITY} | {name: payload.get(name) for name in _ARGUMENTS}
        options = {name: submission.get(name) for name in OPTIONS}
        # Django's own priority is compared, because it can be converted to different priorities of Orbit.
        options["priority"] = payload.get("priority", options["priority"])
        if is_derived(options["unique_key"]):
            options["unique_key"] = True
        # The form of stored digests cannot gain a hash, so this last, optional one includes `sequence_on_failure`.
        sequence_key = options.pop("sequence_key")
        if sequence_key is not None:
            options["sequence_key"] = [sequence_key, submission.get("sequence_on_failure") == "continue"]
        return cls(identity, options)

    @classmethod
    def of_task(cls, handler: str, handler_version: str, payload_version: str, payload: str) -> Self:
        """Return what a task's row shows of its call, for a key without a digest. `payload` can be any JSON."""
        content = json.loads(payload, parse_int=str.encode, parse_float=_unmarked)
        priority = None
        if isinstance(content, dict) and is_call(content):
            content.pop("id", None)
            priority = content.pop("priority", None)
        versions = {"handler_version": handler_version, "payload_version": payload_version}
        return cls({"handler": handler, **versions, "payload": content}, {"priority": priority})

    def named(self, handler: str) -> Self:
        return self._replace(identity={**self.identity, "handler": handler})

    def digest(self) -> str:
        options = "".join(_hash(value, _OPTION_DIGITS) for value in self.options.values())
        return _hash(list(self.identity.values()), _IDENTITY_DIGITS) + options


class Differences(NamedTuple):
    """The members of a submission that differ. A digest cannot tell those of the identity apart."""

    identity: list[str]
    options: list[str]


def compare(earlier: Call | str, repeat: Call, aliases: Iterable[str] = ()) -> Differences:
    """`earlier` is the key's first call, or its digest. `aliases` are the former names of the repeated call's task."""
    forms = [repeat, *map(repeat.named, aliases)]
    if isinstance(earlier, str):
        earlier, forms = _in_digest(earlier), [_in_digest(form.digest()) for form in forms]
    identity = min((_different(earlier.identity, form.identity) for form in forms), key=len)
    identity = list(dict.fromkeys("payload" if name in _ARGUMENTS else name for name in identity))
    return Differences(identity, _different(earlier.options, forms[0].options))


def _in_digest(digest: str) -> Call:
    starts = range(_IDENTITY_DIGITS, len(digest), _OPTION_DIGITS)
    hashes = (digest[start : start + _OPTION_DIGITS] for start in starts)
    return Call({"call": digest[:_IDENTITY_DIGITS]}, dict(zip(OPTIONS, hashes, strict=False)))


def _different(first: Mapping[str, object], second: Mapping[str, object]) -> list[str]:
    return [name for name in {**first, **second} if first.get(name) != second.get(name)]


def _hash(value: object, digits: int) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:digits]


def _unmarked(number: str) -> bytes:
    """A stored task can have a Decimal without its mark. As bytes, a number equals no string."""
    return _DECIMAL_MARK.sub("", number).encode()


def is_call(payload_members: Collection[str]) -> bool:
    """Whether the payload is that of a Django task or an App task."""
    return set(payload_members) - {"id", "priority", "typed"} == {"args", "kwargs"}


def is_derived(unique_key: object) -> bool:
    """Whether `unique=True` has made this key from the arguments. Stored keys differ in how, so all count as equal."""
    return isinstance(unique_key, str) and _DERIVED.fullmatch(unique_key) is not None
