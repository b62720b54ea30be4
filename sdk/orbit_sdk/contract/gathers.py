"""Builds the idempotency keys of a gather's children, and its *parts*: step records that list some of the children.

A worker submits a gather's children, and then lists them in one step record under the gather's name. If it must wait
for room in a queue first, it records a part. If the task ends before either record, only the children's keys show which
gather they belong to. The keys contain the parent's ID, so a replay, which has a new ID, would submit the children
again. To prevent that, it gets a part that lists them.
"""

import re
from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from . import record_names
from .record_names import RecordKind, digest, kind_of


def unrecorded_parts(
    parent_id: str, children: Mapping[str, str], steps: Collection[str], result_of: Callable[[str], Any]
) -> dict[str, dict[str, Any]]:
    """Return new parts, by step name, for the `children` (task IDs by key) that none of the parent's `steps` lists.

    `steps` are the names of the parent's step records, and `result_of` returns the value of one.
    """
    pattern = re.compile(key_prefix(parent_id) + r"(?P<gather>[0-9a-f]{16}):(?P<position>\d+)")
    recorded_gathers = {digest([name]) for name in steps}
    task_ids_by_gather: dict[str, dict[int, str]] = defaultdict(dict)
    for key, task_id in children.items():
        match = pattern.fullmatch(key)
        if match and match["gather"] not in recorded_gathers:
            task_ids_by_gather[match["gather"]][int(match["position"])] = task_id

    parts = {}
    for gather, task_ids in sorted(task_ids_by_gather.items()):
        part_number = 1
        while (name := record_names.part_name(gather, part_number)) in steps:
            for position in _positions_in(result_of(name), task_ids):
                del task_ids[position]
            part_number += 1
        if task_ids:
            parts[name] = GatherPart(parent_id, "", dict(sorted(task_ids.items()))).encode()
    return parts


def _positions_in(part: object, task_ids: Mapping[int, str]) -> list[int]:
    """Return the positions of those `task_ids` that a stored part lists."""
    # A task can give an ordinary step the name of a part, so the value may have any form.
    ids = part.get("ids") if isinstance(part, dict) else None
    is_packed = isinstance(ids, str) and len(ids) % 4 == 0 and re.fullmatch(r"[A-Za-z0-9+/]+={0,2}", ids)
    listed_ids = set(unpacked(str(ids))) if is_packed else set()
    return [position for position, task_id in task_ids.items() if task_id in listed_ids]


def remaining_parts(
    gather: str, parent_id: str, task_ids: Sequence[str], *, without: Collection[str]
) -> dict[str, dict[str, Any]]:
    """Return a part, by step name, that lets a replay reuse a gather's children except those in `without`."""
    remaining = {position: task_id for position, task_id in enumerate(task_ids) if task_id not in without}
    return {part_name(gather, 1): GatherPart(parent_id, "", remaining).encode()} if remaining else {}


def is_record_of(gather: str, step: str) -> bool:
    return step == gather or (kind_of(step) is RecordKind.GATHER_PART and step.endswith(digest([gather])))


def key_prefix(parent_id: str) -> str:
    return f"child:{parent_id}:"


def gather_key(parent_id: str, gather: str, position: int) -> str:
    return f"{key_prefix(parent_id)}{digest([gather])}:{position}"


def part_name(gather: str, number: int) -> str:
    return record_names.part_name(digest([gather]), number)


@dataclass(frozen=True, slots=True)
class GatherPart:
    """The children that a gather submitted before it waited for queue capacity, or was interrupted."""

    parent_id: str
    # A hash of all the children, which shows whether a later attempt gathers the same list. It is empty in the parts
    # that this module builds for a replay.
    order: str
    task_ids: Mapping[int, str]  # by position, in ascending order

    def encode(self) -> dict[str, Any]:
        ids = packed(list(self.task_ids.values()))
        return {"task": self.parent_id, "order": self.order, "positions": _ranges(self.task_ids), "ids": ids}

    @classmethod
    def decode(cls, value: Mapping[str, Any]) -> Self:
        task_ids = dict(zip(_expanded(value["positions"]), unpacked(value["ids"]), strict=True))
        return cls(value["task"], value["order"], task_ids)


def packed(task_ids: Sequence[str]) -> str:
    """Encode task IDs as base64, so that ten thousand fit into the step results of a task."""
    return b64encode(bytes.fromhex("".join(task_ids))).decode("ascii")


def unpacked(text: str) -> list[str]:
    digits = b64decode(text).hex()
    return [digits[first : first + 32] for first in range(0, len(digits), 32)]


def _ranges(positions: Iterable[int]) -> list[list[int]]:
    """Compress ascending positions: each run of consecutive ones becomes `[first, last + 1]`."""
    ranges: list[list[int]] = []
    for position in positions:
        if ranges and ranges[-1][1] == position:
            ranges[-1][1] += 1
        else:
            ranges.append([position, position + 1])
    return ranges


def _expanded(ranges: Iterable[Sequence[int]]) -> list[int]:
    return [position for start, stop in ranges for position in range(start, stop)]
