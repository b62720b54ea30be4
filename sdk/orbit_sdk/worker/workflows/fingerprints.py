"""Decides whether a resumed `ctx.gather` asks for the children that an earlier attempt submitted.

A task that resumes runs from its start, and so builds its children again. `gathering.py` compares their *fingerprint*
with the recorded one. They match exactly, in another order, or *loosely*: apart from UUIDs and timestamps, which a
handler may regenerate in each attempt.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import astuple, dataclass
from datetime import datetime
from hashlib import blake2b
from types import CodeType, FrameType
from typing import Any, Final, Self

from orbit_sdk.encoding.jsoncodec import decode, encode_text
from orbit_sdk.encoding.values import unmarked
from orbit_sdk.models.tasks import SubmitTask, Task

_DAY_SECONDS: Final = 86_400
# Matches an ISO time, a UUID, or a number that is long enough to be a Unix time.
_GENERATED: Final = re.compile(
    r"(?P<instant>\d{4}-\d\d-\d\d[T ]\d\d:\d\d(?::\d\d(?:\.\d+)?)?)"
    r"|(?P<id>\b[0-9a-f]{8}(?:-?[0-9a-f]{4}){3}-?[0-9a-f]{12}\b)"
    r"|(?P<number>(?<![\d.])\d{10,19}(?:\.\d+)?(?!\d))"
)
# The modules at which `call_site` stops, because they call a handler or start its threads and asyncio tasks.
_CALLERS_OF_HANDLERS: Final = ("orbit_sdk.worker.running.execution", "asyncio.events", "threading")


@dataclass(frozen=True)
class Fingerprint:
    """Digests of the children of one gather: handlers, versions and payloads, but no options such as the priority."""

    ordered: str  # of the children in the given order
    unordered: str  # of the same children in any order
    masked: str  # of the call site, and of the children without timestamps and UUIDs
    since: int  # when the children were submitted, in seconds since the epoch

    @classmethod
    def of(cls, children: Sequence[SubmitTask], site: str, since: int) -> Self:
        contents = [_content(child) for child in children]
        masked = [site, *(_masked(content, since) for content in contents)]
        return cls(digest(contents), digest(sorted(contents)), digest(masked), since)

    @classmethod
    def parse(cls, text: str) -> Self:
        ordered, unordered, masked, since = text.split()
        return cls(ordered, unordered, masked, int(since))

    def __str__(self) -> str:
        return " ".join(map(str, astuple(self)))


def positions(children: Sequence[SubmitTask], submitted: Sequence[Task]) -> list[int] | None:
    """Return for each child the position of the submitted task that does the same work, or None if one has no match.

    If they do not match exactly, UUIDs and timestamps are ignored.
    """
    child_contents = [_content(child) for child in children]
    submitted_contents = [_content(task) for task in submitted]
    if sorted(child_contents) != sorted(submitted_contents):
        since = int(submitted[0].created_at.timestamp())
        child_contents = [_masked(content, since) for content in child_contents]
        submitted_contents = [_masked(content, since) for content in submitted_contents]
    if sorted(child_contents) != sorted(submitted_contents):
        return None

    # The positions are in reverse, so that `pop` assigns them to equal children in their original order.
    unassigned: dict[str, list[int]] = defaultdict(list)
    for position in reversed(range(len(submitted_contents))):
        unassigned[submitted_contents[position]].append(position)
    return [unassigned[content].pop() for content in child_contents]


def are_identical(children: Sequence[SubmitTask], submitted: Sequence[Task]) -> bool:
    """Whether the children and the submitted tasks differ at most in their order."""
    return sorted(map(_content, children)) == sorted(map(_content, submitted))


def call_site(frame: FrameType | None) -> str:
    """Return a digest of the task's code from the handler down to `frame`, where it calls `ctx.gather`.

    A loose match requires the same call site. Otherwise, after a deploy, a new gather whose children differ only in a
    UUID could get the results of an old one. File names and the places of functions in their files do not count.
    """
    parts = []
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module in _CALLERS_OF_HANDLERS:
            break
        if not module.startswith("orbit_sdk."):
            line_in_function = frame.f_lineno - frame.f_code.co_firstlineno
            parts.append(f"{_code_text(frame.f_code)} {line_in_function}")
        frame = frame.f_back
    return digest(parts)


def digest(texts: Iterable[str]) -> str:
    return blake2b("\n".join(texts).encode(errors="backslashreplace"), digest_size=8).hexdigest()


def _code_text(value: object) -> str:
    """Describe a code object or one of its constants in a way that is the same in every process."""
    if isinstance(value, CodeType):
        return repr((value.co_code, value.co_names, [_code_text(constant) for constant in value.co_consts]))
    if isinstance(value, frozenset):
        return repr(sorted(map(repr, value)))
    return repr(value)


def _content(task: SubmitTask | Task) -> str:
    """Return the task's handler, versions and payload as text, which is equal for tasks that do the same work."""
    # The round trip through JSON, without the tags of Decimals, gives a new payload the form of a stored one.
    payload = _with_sorted_keys(decode(encode_text(unmarked(task.payload))))
    return f"{task.handler} {task.handler_version} {task.payload_version} {encode_text(payload)}"


def _with_sorted_keys(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _with_sorted_keys(value[key]) for key in sorted(value)}
    if isinstance(value, list):
        return [_with_sorted_keys(item) for item in value]
    return value


def _masked(content: str, since: int) -> str:
    """Replace the values that a handler may generate again in each attempt: UUIDs, and times near the present."""
    # A handler computes such a time from its clock, as in "now" or "in 30 days". So a time counts as generated if it
    # lies between a day before the submission and about a month from now. Any other time is data, and must match.
    earliest, latest = since - _DAY_SECONDS, time.time() + 32 * _DAY_SECONDS

    def mask(match: re.Match[str]) -> str:
        is_generated = match["id"] or any(earliest <= seconds <= latest for seconds in _as_seconds(match))
        return f"<{match.lastgroup}>" if is_generated else match[0]

    return _GENERATED.sub(mask, content)


def _as_seconds(match: re.Match[str]) -> list[float]:
    """Return the Unix times that a match may stand for. The unit of a number may be anything from s to ns."""
    if match["number"]:
        return [float(match[0]) / per_second for per_second in (1, 1e3, 1e6, 1e9)]
    try:
        return [datetime.fromisoformat(match[0] + "Z").timestamp()]
    except ValueError:  # It only looks like a time, so it is compared as text.
        return []
