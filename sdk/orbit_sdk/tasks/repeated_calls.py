"""Recognizes a call that is repeated with its idempotency key after a deploy has changed the task's definition.

Such a call may have a new queue, timeout or task name, so Orbit reports a conflict. If nothing that the caller chose
differs, the caller should get the earlier task instead.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.encoding.typed_json import read
from orbit_sdk.errors import IdempotencyConflict
from orbit_sdk.models.tasks import Accepted, Receipt, SubmitTask
from orbit_sdk.shared.call_digests import OPTIONS

# The member of a submission that stands for each option, where their names differ.
_MEMBERS = {
    "queue": "queue_id",
    "timeout": "attempt_timeout_ms",
    "expires_in": "expires_in_ms",
    "unique": "unique_key",
    "sequence_on_failure": "sequence_key",
}


class Definition(NamedTuple):
    """What is needed to tell a change of a task's definition from a different call.

    `aliases` are the task's former names. `overridden` names the options that the call has set itself. All other
    options come from the definition.
    """

    aliases: Sequence[str] = ()
    overridden: Collection[str] = ()

    def explains(self, different: Iterable[str]) -> bool:
        """Whether a changed definition can explain a difference in each of these members of a submission.

        It explains a new timeout, for example, unless the call has set `timeout` itself.
        """
        # OPTIONS are the members of a submission that a task's definition can set.
        set_by_call = {_MEMBERS.get(name, name) for name in self.overridden}
        set_by_definition = set(OPTIONS) - set_by_call
        return all(_MEMBERS.get(name, name) in set_by_definition for name in different)


def find_earlier_call(
    client: OrbitClient, key: str, task: SubmitTask, definition: Definition, *, deadline: float
) -> Accepted | None:
    """After a conflict, return the task that has `key` if only its definition differs, and otherwise None.

    It submits the call again under each of the task's names. The key is taken, so that creates no task.
    """
    for name in (task.handler, *definition.aliases):
        try:
            return client.submit_task_until_known(key, replace(task, handler=name), deadline=deadline)
        except IdempotencyConflict as conflict:
            # Orbit lists the options that differ only if the rest of the call, such as name and arguments, is the same.
            different = conflict.detail("different_options")
            if different is not None and definition.explains(different):
                members = {member: conflict.detail(member) for member in ("task_id", "queue_id", "created_at")}
                # This rebuilds the earlier task's receipt. Every task has revision 1 when it is accepted.
                receipt = read(Receipt, {**members, "revision": "1", "deduplicated": True}, "details")
                return Accepted(receipt, None, conflict.request_id or "")
    return None
