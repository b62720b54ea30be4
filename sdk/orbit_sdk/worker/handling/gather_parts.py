"""Remembers which children a gather has submitted, while it waits for room for the others.

Each wait records a *part*: the children that were accepted since the last one. Later attempts skip those children, and
so does a replay, whose own idempotency keys would run them again.
"""

from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from typing import Any

from orbit_sdk.worker.handling.fingerprints import digest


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
            for position, task_id in zip(part["positions"], unpacked(part["ids"]), strict=True)
        }

    @property
    def first_parent_id(self) -> str | None:
        """The task that submitted the first part. In a replay, that is the original."""
        return self._parts[0]["task"] if self._parts else None

    def have_order(self, order: str) -> bool:
        """Whether the positions still refer to the same children. `order` is their `Fingerprint.ordered`."""
        return all(part["order"] == order for part in self._parts)


def new_part(parent_id: str, order: str, task_ids: Mapping[int, str]) -> dict[str, Any]:
    return {"task": parent_id, "order": order, "positions": list(task_ids), "ids": packed(list(task_ids.values()))}
