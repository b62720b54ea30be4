"""Gives the Celery calls of a workflow their idempotency keys, and the same task ID in every attempt."""

import uuid
from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import Any

from celery import Celery

from orbit_sdk.contrib.celery.broker import uses_orbit
from orbit_sdk.contrib.celery.messages import Message
from orbit_sdk.encoding.references import reference_of
from orbit_sdk.models import workflow_calls

_TASK_ID_POSITION = 2  # among the arguments of `send_task` that follow `kwargs`
# The ID and the key of the message that `send_task` is sending.
_sending: ContextVar[tuple[str, str] | None] = ContextVar("orbit_celery_workflow_call", default=None)


def install() -> None:
    """Patch `Celery.send_task`, which draws the ID of its result before any hook runs."""
    Celery.send_task = _with_repeatable_id(Celery.send_task)


def key_of(message: Message) -> str | None:
    """Return the idempotency key of a message that a workflow sends, or None for any other."""
    task_id, key = _sending.get() or (None, None)
    if task_id == message.id:
        return key
    # The caller or a canvas has chosen the ID. Wherever arguments tell calls apart, another ID does so too.
    return workflow_calls.next_key(message.task_name, (message.id, message.body))


def _with_repeatable_id(send_task: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(send_task)
    def send(app: Celery, name: str, args: Any = None, kwargs: Any = None, *more: Any, **options: Any) -> Any:
        has_id = len(more) > _TASK_ID_POSITION or options.get("task_id")
        is_keyed = workflow_calls.is_in_workflow() and not has_id and uses_orbit(app)
        key = workflow_calls.next_key(name, (args, kwargs)) if is_keyed else None
        if key is None:
            return send_task(app, name, args, kwargs, *more, **options)
        task_id = str(uuid.UUID(reference_of(key), version=4))
        reset_token = _sending.set((task_id, f"{task_id}:{key}"))  # The label lets a search by the ID find the key.
        try:
            return send_task(app, name, args, kwargs, *more, **{**options, "task_id": task_id})
        finally:
            _sending.reset(reset_token)

    return send
