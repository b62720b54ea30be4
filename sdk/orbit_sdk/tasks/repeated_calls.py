"""Recognizes a call that is repeated with its idempotency key, although its submission has changed.

The caller gets the earlier task if nothing that it chose differs. An earlier release may have encoded the call in
another *form*, or a deploy may have changed the task's definition.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from orbit_sdk.contract.call_digests import OPTIONS, is_call
from orbit_sdk.encoding.typed_json import read
from orbit_sdk.errors import IdempotencyConflict, InvalidArgument
from orbit_sdk.models.tasks import Accepted, Receipt, SubmitTask
from orbit_sdk.tasks.options import MEMBER_BY_OPTION
lazy from orbit_sdk.client.blocking import OrbitClient

# Orbit reports a difference in either option of a sequence as `sequence_key`.
_MEMBERS = {**MEMBER_BY_OPTION, "queue": "queue_id", "sequence_on_failure": "sequence_key"}


class Definition(NamedTuple):
    """Tells a change of a task's definition from a different call.

    `overridden` names the options that the call has set itself. `other_forms` returns earlier releases' forms of it.
    """

    aliases: Sequence[str] = ()
    overridden: Collection[str] = ()
    other_forms: Callable[[str, SubmitTask], Sequence[SubmitTask]] = lambda key, task: ()

    def explains(self, different: Iterable[str]) -> bool:
        """Whether a changed definition can explain a difference in each of these members of a submission."""
        set_by_call = {_MEMBERS.get(name, name) for name in self.overridden}
        set_by_definition = set(OPTIONS) - set_by_call
        return all(_MEMBERS.get(name, name) in set_by_definition for name in different)


def find_earlier_call(
    client: OrbitClient, key: str, task: SubmitTask, definition: Definition, *, deadline: float
) -> Accepted | None:
    """After a conflict, return the task that has `key` if it is the same call.

    The key is taken, so submitting the call in each form and under each name creates no task.
    """
    candidates = list(definition.other_forms(key, task))
    if isinstance(task.payload, dict) and is_call(task.payload):
        candidates += [replace(task, handler=name) for name in (task.handler, *definition.aliases)]
    redefined = None
    for candidate in candidates:
        try:
            return client.submit_task_until_known(key, candidate, deadline=deadline)
        except InvalidArgument:  # This form has a priority that the namespace lacks.
            continue
        except IdempotencyConflict as conflict:
            redefined = redefined or _redefined_task(conflict, definition)
    return redefined


def _redefined_task(conflict: IdempotencyConflict, definition: Definition) -> Accepted | None:
    # Orbit lists the options that differ only if the rest of the call, such as name and arguments, is the same.
    different = conflict.detail("different_options")
    if different is None or not definition.explains(different):
        return None
    members = {member: conflict.detail(member) for member in ("task_id", "queue_id", "created_at")}
    # Every task has revision 1 when it is accepted.
    receipt = read(Receipt, {**members, "revision": "1", "deduplicated": True}, "details")
    return Accepted(receipt, None, conflict.request_id or "")
