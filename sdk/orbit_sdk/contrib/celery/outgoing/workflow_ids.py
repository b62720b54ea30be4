"""Gives the Celery calls of a workflow their idempotency keys, and the same task ID in every attempt.

A workflow's code runs again in each attempt, and must not send a task twice. So the workflow gives each call a key, as
it does for a Django task. Celery's ID is derived from that key.
"""

import uuid
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from functools import wraps
from typing import Any, NamedTuple

from celery import Celery
from celery.canvas import Signature

from orbit_sdk.contract.celery_calls import REPRS, signatures_in
from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.broker import uses_orbit
from orbit_sdk.contrib.celery.messages import Message
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.models import workflow_calls
from orbit_sdk.worker.running.event_loops import is_in_event_loop
lazy from orbit_sdk.contrib.celery import tenants
lazy from orbit_sdk.contrib.celery.connections import call_anywhere
lazy from orbit_sdk.contrib.celery.options import submission_options
lazy from orbit_sdk.contrib.celery.outgoing.secrecy import body_of
lazy from orbit_sdk.contrib.celery.project import celery_app, find_task, orbit_backend
lazy from orbit_sdk.contrib.django.outbox.controls import sent_call
lazy from orbit_sdk.tasks.options import TaskOptions
lazy from orbit_sdk.worker.workflows.call_records import comparable

_TASK_ID_POSITION = 2  # among the arguments of `send_task` that follow `kwargs`
# The ID and the key of the message that `send_task` is sending.
_sending: ContextVar[tuple[str, str] | None] = ContextVar("orbit_celery_workflow_call", default=None)


class _Canvas(NamedTuple):
    """The canvas being sent. Its digests stand for the arguments of its messages, which differ in each attempt."""

    key_content: str
    arguments: str


_canvas: ContextVar[_Canvas | None] = ContextVar("orbit_celery_workflow_canvas", default=None)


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
    workflow = workflow_calls.current()
    if workflow is None:
        return None
    # The caller or a canvas has chosen the ID.
    call = _part_of_canvas(message.task_name)
    if call is None:
        args, kwargs, *_ = [*body_of(message), (), {}]
        call = _call(celery_app(), message.task_name, args, kwargs, (message.id, message.body), shows_arguments=False)
    return workflow.key_for(call._replace(find=_find))


def _call(
    app: Celery, name: str, args: Any, kwargs: Any, key_content: object, *, shows_arguments: bool
) -> workflow_calls.Call:
    task = find_task(app, name)
    options = TaskOptions() if task is None else submission_options(task)
    # The arguments of an unknown task may be sensitive, and so may those of a signature among them.
    is_sensitive = task is None or bool(options.sensitive) or any(signatures_in([args, kwargs]))
    return workflow_calls.Call(
        task=name,
        args=args or (),
        kwargs=kwargs or {},
        key_content=key_content,
        tenancy=tenants.current_scope(),
        is_sensitive=is_sensitive or not shows_arguments,
        is_merged=bool(options.debounce or options.unique),
    )


def _part_of_canvas(name: str) -> workflow_calls.Call | None:
    canvas = _canvas.get()
    if canvas is None:
        return None
    scope = tenants.current_scope()
    return workflow_calls.Call(name, [canvas.arguments], {}, canvas.key_content, scope, is_sensitive=True)


def _find(key: str) -> workflow_calls.SentCall | None:
    return call_anywhere(lambda: sent_call(orbit_backend().reader, key))


def _with_repeatable_id(send_task: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `send_task`, so that a workflow's call without an ID gets the same one in every attempt."""

    @wraps(send_task)
    def send(app: Celery, name: str, args: Any = None, kwargs: Any = None, *more: Any, **options: Any) -> Any:
        has_id = len(more) > _TASK_ID_POSITION or options.get("task_id")
        workflow, key = workflow_calls.current(), None
        if workflow is not None and not has_id and uses_orbit(app):
            has_own_reprs = any(options.get(header) is not None for header in REPRS)
            call = _part_of_canvas(name) or _call(
                app, name, args, kwargs, (args, kwargs), shows_arguments=not has_own_reprs
            )
            key = workflow.key_for(call._replace(find=lambda key: _find(_labeled(key))))
        if key is None:
            return send_task(app, name, args, kwargs, *more, **options)
        task_id = _id_of(key)
        with _sending.set((task_id, _labeled(key))):
            return send_task(app, name, args, kwargs, *more, **{**options, "task_id": task_id})

    return send


def _sending_repeatably(apply_async: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a canvas's `apply_async`, so that the canvas gets the same IDs in every attempt.

    The ID of a chord's header is left random. The result backend counts the header's finished tasks under that ID, and
    would reset the count or raise an error if a later attempt used it again.
    """

    @wraps(apply_async)
    def send(canvas: Signature, args: Any = None, kwargs: Any = None, *more: Any, **options: Any) -> Any:
        is_outermost = workflow_calls.current() is not None and _canvas.get() is None
        if not is_outermost or not uses_orbit(canvas.app) or canvas.app.conf.task_always_eager:
            return apply_async(canvas, args, kwargs, *more, **options)
        key_content = reference_of(ascii(_content([canvas, args, kwargs, options.get("task_id")])))
        arguments = reference_of(comparable(_content([canvas, args, kwargs], with_ids=False)))
        with _canvas.set(_Canvas(key_content, arguments)), _all_or_nothing(), workflow_calls.together():
            if not (more or options.get("task_id") or canvas.options.get("task_id")):
                options["task_id"] = _next_id(canvas)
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
    workflow, call = workflow_calls.current(), _part_of_canvas(f"ID of {signature.task}")
    key = None if workflow is None or call is None else workflow.key_for(call)
    return None if key is None else _id_of(key)


def _labeled(key: str) -> str:
    return f"{_id_of(key)}:{key}"  # The prefix lets a search by the ID find the key.


def _id_of(key: str) -> str:
    return str(uuid.UUID(reference_of(key), version=4))


def _content(value: object, *, with_ids: bool = True) -> object:
    """Reduce a canvas to what identifies it: each signature's task, arguments and chosen ID, without other options."""
    if isinstance(value, Signature):
        task_id = value.options.get("task_id") if with_ids else None
        return _content([value.task, value.args, value.kwargs, task_id], with_ids=with_ids)
    if isinstance(value, dict):
        return {name: _content(member, with_ids=with_ids) for name, member in value.items()}
    if isinstance(value, list | tuple):
        return [_content(member, with_ids=with_ids) for member in value]
    return value


def _all_or_nothing() -> AbstractContextManager[None]:
    """Return the transaction for a canvas. A chord would never finish if two attempts each sent a part of it."""
    from django.db import transaction  # This module is imported without Django too.

    from orbit_sdk.contrib.django.outbox import entries

    return nullcontext() if is_in_event_loop() else transaction.atomic(using=entries.database())
