"""Finds the ID that a task's caller got: the `id` of a Django result, a Celery result or an App's handle."""

import json
from typing import Final

from tasks_app.contract import celery_calls
from tasks_app.contract.generated_keys import is_direct_key, label_of
from tasks_app.domain.core.records.submitted_keys import idempotency_keys
from tasks_app.ids import is_id
from tasks_app.models import Task

_DJANGO_CALL: Final = {"args", "kwargs", "priority"}


def result_id_of(task_id: str) -> str | None:
    """Returns the ID that the caller got, or None if retention or erasure has removed every record of it.

    A replay has the ID of its original, so this follows the replays back. It looks in each task's payload first,
    because a replay's copy of the payload is still there after retention has deleted the original.
    """
    while task := Task.objects.select_related("handler").defer("result", "error").filter(pk=task_id).first():
        if found := _in_payload(task):
            return found
        if task.replayed_from is None:
            return _from_key(task)
        task_id = task.replayed_from
    return None


def _in_payload(task: Task) -> str | None:
    """Returns the result ID that the task's payload reveals, if any.

    Only the SDK's own payloads count. An `id` in any other payload is the user's data, which no webhook may reveal.
    """
    if task.handler.handler_version == celery_calls.VERSION:
        call = celery_calls.celery_call(task.payload)
        return call.id if call else None
    payload = json.loads(task.payload, parse_int=float)  # Python refuses to convert a very long integer.
    # A Django task's payload may also have `id`, its reference, and `typed`, which lists its converted arguments.
    if not isinstance(payload, dict) or payload.keys() - {"id", "typed"} != _DJANGO_CALL:
        return None
    if "id" not in payload:  # The call bypassed the outbox, so its caller got the ID of the original task.
        return None if task.replayed_from else task.task_id
    return payload["id"] if isinstance(payload["id"], str) and is_id(payload["id"]) else None


def _from_key(task: Task) -> str | None:
    if task.reference is None:
        return task.task_id
    key = idempotency_keys([task.task_id]).get(task.task_id, "")
    if task.handler.handler_version == celery_calls.VERSION:
        return label_of(key)  # The key of a Celery call begins with Celery's task ID.
    # A direct key marks a call that bypassed the outbox, so its caller got the task's own ID.
    return task.task_id if is_direct_key(key) else task.reference
