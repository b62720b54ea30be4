"""Finds the follow-up tasks that a bulk cancel has caused, so that repeating it spares them.

Such a task inherits the tags of the canceled one, and often shares its queue, so it matches the same filter.
"""

from collections.abc import Mapping, Sequence

from django.db.models import Q

from tasks_app.contract.idempotency_keys import cause_in
from tasks_app.databases.index_hints import with_ids
from tasks_app.domain.cancels.standing_cancels import Criteria
from tasks_app.domain.core.records.references import idempotency_keys
from tasks_app.domain.queries import reads
from tasks_app.domain.queries.replay_order import in_batches
from tasks_app.models import Task
from tasks_app.states import TaskState

_WAS_CANCELED = Q(state=TaskState.CANCELED) | Q(cancel_requested_at__isnull=False)


def caused_by_cancel(namespace_ids: Sequence[str], criteria: Criteria, task_ids: Sequence[str]) -> set[str]:
    """Returns those of the tasks that follow up a canceled task that matches `criteria`.

    A follow-up task's idempotency key names its cause. A child is judged by its parent's key.
    """
    caused: set[str] = set()
    for batch in in_batches(task_ids):
        parents = with_ids(Task, batch).values_list("task_id", "parent_task_id")
        key_owners = {task_id: parent_id or task_id for task_id, parent_id in parents}
        # A reference is derived from an idempotency key, so only tasks with a reference need their key looked up.
        submitted = with_ids(Task, key_owners.values()).filter(reference__isnull=False)
        keys_by_owner = idempotency_keys(list(submitted.values_list("task_id", flat=True)))
        keys = {task_id: keys_by_owner.get(owner_id, "") for task_id, owner_id in key_owners.items()}
        caused |= keys_caused_by_cancel(namespace_ids, criteria, keys)
    return caused


def keys_caused_by_cancel(namespace_ids: Sequence[str], criteria: Criteria, keys: Mapping[str, str]) -> set[str]:
    causes = {task_id: cause_in(key) for task_id, key in keys.items()}
    canceled = with_ids(Task, set(causes.values()) - {None}).filter(_WAS_CANCELED, namespace_id__in=namespace_ids)
    views = reads.summaries(list(canceled.values_list("task_id", flat=True)))
    matching = {view.task_id for view in views if criteria.matches(view)}
    return {task_id for task_id, cause_id in causes.items() if cause_id in matching}
