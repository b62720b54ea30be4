"""Adapts Celery to messages that are sent only when their transaction commits.

Waiting for a result inside the transaction that sent the task would never end, so it raises an error instead.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache, wraps
from typing import Any

from celery import Task
from celery.canvas import Signature
from celery.local import Proxy
from celery.result import AsyncResult, ResultBase, ResultSet
from django.db import connections
from django.db.transaction import TransactionManagementError

from orbit_sdk.contrib.celery.broker import uses_orbit
from orbit_sdk.contrib.celery.models import Delivery, DeliveryState
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.worker.atomic.callbacks import sends_through_outbox
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.worker.internals.django import commit_hooks, has_test_case_block, open_blocks, runs_commit_hooks

_CANNOT_WAIT = (
    "cannot wait for the result here: the task is sent when this transaction commits. Wait after the atomic block, or "
    "exempt the view from ATOMIC_REQUESTS with @transaction.non_atomic_requests. In a test, set task_always_eager, "
    "or first call run_pending() of orbit_in_memory()"
)

SINGLETON = "celery_singleton"
LOCKING_PACKAGES = (SINGLETON, "celery_once")


@cache
def install() -> None:
    """Patch the waiting methods, because programs create results from Celery's own classes.

    `sends_through_outbox` tells an atomic task which `on_commit` callbacks only send tasks, so that it can run them
    before its commit.
    """
    for kind, names in ((AsyncResult, ("get", "wait")), (ResultSet, ("join", "join_native", "iter_native"))):
        for name in names:
            setattr(kind, name, _refusing_to_wait_forever(getattr(kind, name)))
    for kind in (Task, Signature, Proxy):
        sends_through_outbox.register(kind, _only_writes_to_outbox)


def _only_writes_to_outbox(work: Any) -> bool:
    """Return whether sending this task or signature has no effect that would survive a rollback."""
    return isinstance(work, Task | Signature) and uses_orbit(work.app) and not takes_lock(work)


@dataclass(frozen=True)
class _Uncommitted:
    """An `on_commit` callback that does nothing, and only records that the open transaction has sent a message.

    Django drops its callbacks at a commit or a rollback, so the record lasts exactly while the message is uncommitted.
    """

    celery_id: str

    def __call__(self) -> None:
        pass


def note_sent(celery_id: str) -> None:
    connection = connections[entries.database()]
    if connection.in_atomic_block and runs_commit_hooks(connection):
        connection.on_commit(_Uncommitted(celery_id))


def _refusing_to_wait_forever(wait: Callable[..., Any]) -> Callable[..., Any]:

    @wraps(wait)
    def checked(result: ResultBase, *args: Any, **kwargs: Any) -> Any:
        if not getattr(result, "ignored", False) and _is_uncommitted(result):
            raise TransactionManagementError(_CANNOT_WAIT)
        return wait(result, *args, **kwargs)

    return checked


def _is_uncommitted(result: ResultBase) -> bool:
    connection = connections[entries.database()]
    if not connection.in_atomic_block or not result.app or not uses_orbit(result.app):
        return False
    ids = set(_ids_behind(result))
    # A `TestCase` never commits, and `note_sent` records nothing in it, so the delivery's state decides there.
    if has_test_case_block(open_blocks(connection)):
        waiting = Delivery.objects.filter(id_digest__in=map(reference_of, ids), state=DeliveryState.WAITING)
        return not result.app.conf.task_always_eager and waiting.exists()
    return any(
        isinstance(callback, _Uncommitted) and callback.celery_id in ids for callback in commit_hooks(connection)
    )


def _ids_behind(result: ResultBase) -> Iterator[str]:
    """Yield the IDs of the tasks that must run before `result` is ready."""
    pending, seen = [result], set()
    while pending:
        current = pending.pop()
        if current is not None and id(current) not in seen:
            seen.add(id(current))
            pending += [current.parent, *getattr(current, "results", ())]
            if isinstance(current, AsyncResult):
                yield str(current.id)


def takes_lock(work: Task | Signature | None) -> bool:
    """Return whether `delay()` takes a lock outside the database, which a rollback does not release."""
    if isinstance(work, Signature):
        members = getattr(work, "tasks", None) or [work.app.tasks.get(work.task)]
        return any(map(takes_lock, members))
    return any(is_based_on(package, work) for package in LOCKING_PACKAGES)


def is_based_on(package: str, task: Task | None) -> bool:
    bases = task.__class__.__mro__  # A `@shared_task` is a proxy, which `type()` would not see through.
    return any(base.__module__.startswith(f"{package}.") for base in bases)
