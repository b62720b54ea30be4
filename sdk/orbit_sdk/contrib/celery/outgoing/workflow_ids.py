"""Gives the Celery calls of a workflow their idempotency keys, and the same task ID in every attempt.

A workflow's code runs again in each attempt, and must not send a task twice. So `next_key` derives a key from a call's
name and arguments, and the number of equal calls before it. Celery's ID is derived from that key.
"""

import uuid
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from functools import wraps
from typing import Any

from celery import Celery
from celery.canvas import Signature

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.broker import uses_orbit
from orbit_sdk.contrib.celery.messages import Message
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.models import workflow_calls
from orbit_sdk.worker.running.event_loops import is_in_event_loop

_TASK_ID_POSITION = 2  # among the arguments of `send_task` that follow `kwargs`
# The ID and the key of the message that `send_task` is sending.
_sending: ContextVar[tuple[str, str] | None] = ContextVar("orbit_celery_workflow_call", default=None)
# The digest of the canvas that is being sent. Its messages get their keys from this, and not from their own arguments,
# which differ in each attempt.
_canvas: ContextVar[str | None] = ContextVar("orbit_celery_workflow_canvas", default=None)


def install() -> None:
    """Patch the methods that generate task IDs, because they do so before any hook runs."""
    Celery.send_task = _with_repeatable_id(Celery.send_task)
    Signature.freeze = _freezing_repeatably(Signature.freeze)
    for kind in internals.canvas_classes():
        kind.apply_async = _sending_repeatably(kind.apply_async)


def key_of(message: Message) -> str | None:
    """Return the idempotency key of a message that a workflow sends, or None for any other."""
    task_id, key = _sending.get() or (None, None)
    if task_id == message.id:
        return key
    # The caller or a canvas has chosen the ID. Outside a canvas, that ID counts as one of the call's arguments.
    return workflow_calls.next_key(message.task_name, _canvas.get() or (message.id, message.body))


def _with_repeatable_id(send_task: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `send_task`, so that a workflow's call without an ID gets the same one in every attempt."""

    @wraps(send_task)
    def send(app: Celery, name: str, args: Any = None, kwargs: Any = None, *more: Any, **options: Any) -> Any:
        has_id = len(more) > _TASK_ID_POSITION or options.get("task_id")
        is_keyed = workflow_calls.is_in_workflow() and not has_id and uses_orbit(app)
        key = workflow_calls.next_key(name, _canvas.get() or (args, kwargs)) if is_keyed else None
        if key is None:
            return send_task(app, name, args, kwargs, *more, **options)
        task_id = _id_of(key)
        with _sending.set((task_id, f"{task_id}:{key}")):  # The prefix lets a search by the ID find the key.
            return send_task(app, name, args, kwargs, *more, **{**options, "task_id": task_id})

    return send


def _sending_repeatably(apply_async: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a canvas's `apply_async`, so that the canvas gets the same IDs in every attempt.

    The ID of a chord's header is left random. The result backend counts the header's finished tasks under that ID, and
    would reset the count or raise an error if a later attempt used it again.
    """

    @wraps(apply_async)
    def send(canvas: Signature, args: Any = None, kwargs: Any = None, *more: Any, **options: Any) -> Any:
        is_outermost = workflow_calls.is_in_workflow() and _canvas.get() is None
        if not is_outermost or not uses_orbit(canvas.app) or canvas.app.conf.task_always_eager:
            return apply_async(canvas, args, kwargs, *more, **options)
        with _canvas.set(reference_of(ascii(_content([canvas, args, kwargs, options.get("task_id")])))):
            if not (more or options.get("task_id") or canvas.options.get("task_id")):
                options["task_id"] = _next_id(canvas)
            with _all_or_nothing():
                return apply_async(canvas, args, kwargs, *more, **options)

    return send


def _freezing_repeatably(freeze: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(freeze)
    def frozen(signature: Signature, _id: str | None = None, *more: Any, **options: Any) -> Any:
        needs_id = not _id and "task_id" not in signature.options
        return freeze(signature, _next_id(signature) if needs_id else _id, *more, **options)

    return frozen


def _next_id(signature: Signature) -> str | None:
    """Return the ID for a part of the canvas that a workflow is sending, or None at any other time."""
    canvas = _canvas.get()
    key = canvas and workflow_calls.next_key(f"ID of {signature.task}", canvas)
    return _id_of(key) if key else None


def _id_of(key: str) -> str:
    return str(uuid.UUID(reference_of(key), version=4))


def _content(value: object) -> object:
    """Reduce a canvas to what identifies it: each signature's task, arguments and chosen ID, without other options."""
    if isinstance(value, Signature):
        return _content([value.task, value.args, value.kwargs, value.options.get("task_id")])
    if isinstance(value, dict):
        return {name: _content(member) for name, member in value.items()}
    return [_content(member) for member in value] if isinstance(value, list | tuple) else value


def _all_or_nothing() -> AbstractContextManager[None]:
    """Return the transaction for a canvas. A chord would never finish if two attempts each sent a part of it."""
    from django.db import transaction  # This module is imported without Django too.

    from orbit_sdk.contrib.django.outbox import entries

    return nullcontext() if is_in_event_loop() else transaction.atomic(using=entries.database())
