"""Decides whether a resumed task asks for the children that an earlier attempt submitted."""

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Self

from orbit_sdk.encoding.jsoncodec import decode, encode_text
from orbit_sdk.encoding.values import unmarked
from orbit_sdk.models.tasks import SubmitTask, Task


@dataclass(frozen=True)
class Fingerprint:
    ordered: str
    unordered: str

    @classmethod
    def of(cls, children: Sequence[SubmitTask]) -> Self:
        contents = [content_of(child) for child in children]
        return cls(digest(contents), digest(sorted(contents)))

    @classmethod
    def parse(cls, text: str) -> Self:
        ordered, unordered, *_ = text.split()
        return cls(ordered, unordered)

    def __str__(self) -> str:
        return f"{self.ordered} {self.unordered} 0 0"  # The stored form has four words, of which two are unused.


def positions(children: Sequence[SubmitTask], submitted: Sequence[Task], *, strict: bool) -> list[int] | None:
    """Return for each child the position of an equal submitted task, or None if one has no match.

    Without `strict`, the other children get the remaining tasks in order, provided that the handlers agree.
    """
    unassigned: dict[str, deque[int]] = defaultdict(deque)
    for position, task in enumerate(submitted):
        unassigned[content_of(task)].append(position)
    assigned: dict[int, int] = {}
    for index, child in enumerate(children):
        if equal := unassigned[content_of(child)]:
            assigned[index] = equal.popleft()

    other_children = [index for index in range(len(children)) if index not in assigned]
    other_tasks = sorted(position for left in unassigned.values() for position in left)
    for index, position in zip(other_children, other_tasks, strict=True):
        if strict or children[index].handler != submitted[position].handler:
            return None
        assigned[index] = position
    return [assigned[index] for index in range(len(children))]


def digest(texts: Iterable[str]) -> str:
    return blake2b("\n".join(texts).encode(errors="backslashreplace"), digest_size=8).hexdigest()


def content_of(task: SubmitTask | Task) -> str:
    # The round trip through JSON gives a new payload the form of a stored one.
    payload = _with_sorted_keys(decode(encode_text(unmarked(task.payload))))
    return f"{task.handler} {task.handler_version} {task.payload_version} {encode_text(payload)}"


def _with_sorted_keys(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _with_sorted_keys(value[key]) for key in sorted(value)}
    if isinstance(value, list):
        return [_with_sorted_keys(item) for item in value]
    return value
