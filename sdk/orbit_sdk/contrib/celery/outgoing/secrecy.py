"""Marks an outgoing message whose arguments are secret.

Celery shows arguments in logs and results through two headers, the *reprs*: `argsrepr` and `kwargsrepr`. A caller hides
arguments by giving its own reprs. The message is then HIDDEN, and Orbit shows those instead of its payload. A SENSITIVE
one, of a task with the option `sensitive`, is also masked in errors, and is erased later.
"""

from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

from celery import Celery
from celery.utils.saferepr import saferepr
from kombu.exceptions import DecodeError

from orbit_sdk.contract.celery_calls import REPRS, is_hiding, signatures_in
from orbit_sdk.contrib.celery import messages
from orbit_sdk.contrib.celery.messages import SECRECY, Message, Secrecy
from orbit_sdk.contrib.celery.options import is_sensitive
from orbit_sdk.contrib.celery.project import find_task
from orbit_sdk.worker.reporting.masking.scopes import masking_errors

MASKED_REPRS = {"argsrepr": "(***)", "kwargsrepr": "{}"}
_running: ContextVar[dict[str, Any]] = ContextVar("orbit_celery_secret_request")


def classified(app: Celery, message: Message) -> Message:
    """Return the message with its `Secrecy` property and safe reprs, or unchanged if nothing in it is secret.

    A chain's first message contains the arguments of the later steps, so it is sensitive if any step is. A retry, or a
    replacement from `Task.replace()`, inherits the secrecy of the task that sends it.
    """
    body = body_of(message)  # [args, kwargs, the signatures that follow in its chain, chord or callbacks]
    signature_arguments, later_steps = list(signatures_in(body[:2])), list(signatures_in(body[2:]))
    continued_request = _continued_request(message)
    inherited_secrecy = (continued_request.get("properties") or {}).get(SECRECY)
    task_names = {message.task_name, *(signature["task"] for signature in signature_arguments + later_steps)}
    tasks = (find_task(app, name) for name in task_names)
    if inherited_secrecy == Secrecy.SENSITIVE or any(task is not None and is_sensitive(task) for task in tasks):
        return _marked(message, Secrecy.SENSITIVE, MASKED_REPRS)
    # Celery's reprs would show the hidden arguments of a signature that is itself an argument.
    if any(map(is_hiding, signature_arguments)):
        return _marked(message, Secrecy.HIDDEN, MASKED_REPRS)
    if _has_own_reprs(app, message, body):
        return _marked(message, Secrecy.HIDDEN, {})
    # `self.retry()` drops the caller's reprs, so they are copied from the running request.
    if inherited_secrecy:
        return _marked(message, Secrecy.HIDDEN, {name: continued_request.get(name) for name in REPRS})
    # The payload has a later step's hidden arguments, but the reprs do not show them.
    if any(map(is_hiding, later_steps)):
        return _marked(message, Secrecy.HIDDEN, {})
    return message


def masking_errors_of(message: Message) -> AbstractContextManager[None]:
    """Mask a sensitive message's arguments in any exception that leaves the block."""
    if message.secrecy != Secrecy.SENSITIVE:
        return nullcontext()
    body = body_of(message)
    signature_arguments = [[signature.get("args"), signature.get("kwargs")] for signature in signatures_in(body)]
    own_arguments = body[:2]
    return masking_errors([own_arguments, signature_arguments], when=True)


def passing_on(request: dict[str, Any]) -> AbstractContextManager[object]:
    """Give the request's secrecy to the retries and replacements that the block sends."""
    return _running.set(request)


def body_of(message: Message) -> list[Any]:
    """Return the body as it was before serialization, if that is known. Otherwise decode the message."""
    try:
        body = messages.published_body(message.id) or message.as_kombu([message.content_type]).payload
    except DecodeError:  # The worker reports an undecodable message.
        return []
    return list(body) if isinstance(body, list | tuple) else []


def _continued_request(message: Message) -> dict[str, Any]:
    """Return the running task's request if the message retries or replaces it, or else {}."""
    request = _running.get({})
    return request if message.continues(request) else {}


def _has_own_reprs(app: Celery, message: Message, body: list[Any]) -> bool:
    """Whether the caller gave reprs, which then differ from those that Celery would write."""
    levels = app.conf.task_repr_maxlevels
    sizes = (app.amqp.argsrepr_maxsize, app.amqp.kwargsrepr_maxsize)
    return any(
        message.headers.get(name) not in (None, saferepr(value, size, maxlevels=levels))
        for name, value, size in zip(REPRS, body, sizes, strict=False)
    )


def _marked(message: Message, secrecy: Secrecy, reprs: dict[str, Any]) -> Message:
    """Return a copy with this secrecy. `reprs` replace those of the message, so an empty dictionary keeps them."""
    return replace(message, headers=message.headers | reprs, properties=message.properties | {SECRECY: secrecy.value})
