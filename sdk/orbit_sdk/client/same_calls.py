"""Lets Orbit recognize a repeated call after a deploy, and reads the earlier task from its answer."""

from collections.abc import Sequence
from dataclasses import replace

from orbit_sdk.contract.limits import ALIASES_MAX
from orbit_sdk.encoding.typed_json import read
from orbit_sdk.errors import IdempotencyConflict
from orbit_sdk.models.tasks import Accepted, Receipt, SubmitTask


def with_aliases(task: SubmitTask, aliases: Sequence[str]) -> SubmitTask:
    return replace(task, aliases=tuple(aliases[:ALIASES_MAX])) if aliases else task


def earlier_task(conflict: IdempotencyConflict) -> Accepted:
    """Return the receipt in a conflict that says `same_call`."""
    members = {member: conflict.detail(member) for member in ("task_id", "queue_id", "created_at")}
    # Every task has revision 1 when it is accepted.
    receipt = read(Receipt, {**members, "revision": "1", "deduplicated": True}, "details")
    return Accepted(receipt, None, conflict.request_id or "")
