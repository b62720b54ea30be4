"""Reads and writes the parts of a gather, without which a replay would run the first children again.

A part lists its children by position, so it also has a digest of the whole list, its `order`. That is empty in a part
that the server has written for a replay.
"""

from collections.abc import Mapping
from typing import Any

from orbit_sdk.contract.gathers import GatherPart, packed, part_name
from orbit_sdk.encoding.jsoncodec import encode_text
from orbit_sdk.worker.workflows.step_limits import has_room

_RECORD_BYTES = 200  # An allowance for the record of a whole gather, apart from its children's ids.


class GatherParts:
    def __init__(self, name: str, done: Mapping[str, Any]) -> None:
        self._gather = name
        self._parts: list[GatherPart] = []
        while self.next_step_name in done:
            self._parts.append(GatherPart.decode(done[self.next_step_name]))

    @property
    def next_step_name(self) -> str:
        return part_name(self._gather, len(self._parts) + 1)

    @property
    def task_ids(self) -> dict[int, str]:
        return {position: task_id for part in self._parts for position, task_id in part.task_ids.items()}

    @property
    def first_parent_id(self) -> str | None:
        # In a replay, this is the original.
        return self._parts[0].parent_id if self._parts else None

    def has_part_of(self, parent_id: str) -> bool:
        # A replay also inherits the parts of its original.
        return any(part.parent_id == parent_id for part in self._parts)

    def have_order(self, order: str) -> bool:
        """Whether the recorded positions still refer to the same children, whose current digest is `order`."""
        return all(part.order == order for part in self._parts if part.order)

    @property
    def unchecked(self) -> dict[int, str]:
        """The children in the server's parts, which `have_order` cannot check."""
        task_ids: dict[int, str] = {}
        for part in self._parts:
            if not part.order:
                task_ids.update(part.task_ids)
        return task_ids


def new_part(parent_id: str, order: str, task_ids: Mapping[int, str]) -> dict[str, Any]:
    """Return the record of a part. `task_ids` must be in ascending order."""
    return GatherPart(parent_id, order, task_ids).encode()


def fits_step_limits(part: Mapping[str, Any], done: Mapping[str, Any], children: int) -> bool:
    placeholder_ids = ["0" * 32] * children  # as long as real task ids
    gather_bytes = len(packed(placeholder_ids)) + _RECORD_BYTES
    return has_room(done, size=len(encode_text(part)) + gather_bytes, steps=3)  # the part, the gather and its outcomes
