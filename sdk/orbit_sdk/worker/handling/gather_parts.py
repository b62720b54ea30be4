"""Remembers which children a gather has submitted, while it waits for queue capacity for the others.

Each wait records a *part*: the children that were accepted since the last one. Later attempts skip those children, and
so does a replay, whose own idempotency keys would run them again.
"""

from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from orbit_sdk.encoding.jsoncodec import encode_text
from orbit_sdk.limits import STEP_RESULTS_BYTES_MAX, STEPS_MAX
from orbit_sdk.worker.handling.fingerprints import digest

_RECORD_BYTES = 200  # of a gather's record, without the ids


def packed(task_ids: Sequence[str]) -> str:
    """Ids as base64, so that ten thousand fit into the step results of a task."""
    return b64encode(bytes.fromhex("".join(task_ids))).decode("ascii")


def unpacked(text: str) -> list[str]:
    digits = b64decode(text).hex()
    return [digits[first : first + 32] for first in range(0, len(digits), 32)]


class GatherParts:
    """The recorded parts of the gather `name`. `done` has the results of the task's steps by name."""

    def __init__(self, name: str, done: Mapping[str, Any]) -> None:
        self._gather = digest([name])
        self._parts: list[Mapping[str, Any]] = []
        while self.next_step_name in done:
            self._parts.append(done[self.next_step_name])

    @property
    def next_step_name(self) -> str:
        return f"part {len(self._parts) + 1} of gather {self._gather}"

    @property
    def task_ids(self) -> dict[int, str]:
        """The submitted children by their position in the gather."""
        return {
            position: task_id
            for part in self._parts
            for position, task_id in zip(_expanded(part["positions"]), unpacked(part["ids"]), strict=True)
        }

    @property
    def first_parent_id(self) -> str | None:
        """The task that submitted the first part. In a replay, that is the original."""
        return self._parts[0]["task"] if self._parts else None

    def has_part_of(self, parent_id: str) -> bool:
        return any(part["task"] == parent_id for part in self._parts)

    def have_order(self, order: str) -> bool:
        """Whether the positions still refer to the same children. `order` is their `Fingerprint.ordered`."""
        return all(part["order"] == order for part in self._parts)


def new_part(parent_id: str, order: str, task_ids: Mapping[int, str]) -> dict[str, Any]:
    """`task_ids` has the children by position, in ascending order."""
    return {"task": parent_id, "order": order, "positions": _ranges(task_ids), "ids": packed(list(task_ids.values()))}


def fits_step_limits(part: Mapping[str, Any], done: Mapping[str, Any], children: int) -> bool:
    """Whether the task's step limits allow this part, and after it the record of the whole gather."""
    gather_bytes = len(packed(["0" * 32] * children)) + _RECORD_BYTES
    used_bytes = sum(len(encode_text(result).encode()) for result in (part, *done.values()))
    steps = len(done) + 3  # with the part, the gather and its outcomes
    return steps <= STEPS_MAX and used_bytes + gather_bytes <= STEP_RESULTS_BYTES_MAX


def _ranges(positions: Iterable[int]) -> list[list[int]]:
    """Consecutive positions as `[start, stop]`."""
    ranges: list[list[int]] = []
    for position in positions:
        if ranges and ranges[-1][1] == position:
            ranges[-1][1] += 1
        else:
            ranges.append([position, position + 1])
    return ranges


def _expanded(ranges: Iterable[Sequence[int]]) -> list[int]:
    return [position for start, stop in ranges for position in range(start, stop)]
