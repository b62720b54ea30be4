"""Sends Django's task signals so that a failing receiver does not affect the task."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack

from django.db import DatabaseError, connections, transaction
from django.dispatch import Signal
from django.tasks import signals

from orbit_sdk.contrib.django import compat
from orbit_sdk.worker.internals.django import count_receivers


def send(name: str, sender: type, task_result: compat.TaskResult) -> None:
    """Send `task_enqueued`, `task_started` or `task_finished`. Django logs the exceptions of receivers.

    Packages that import the backport `django_tasks` receive its signal of the same name.
    """
    for signal in _signals(name):
        _send_robust(signal, sender, task_result)


def has_receivers(name: str) -> bool:
    """Whether the signal has a receiver besides Django's own, which only logs."""
    return any(count_receivers(signal) > 1 for signal in _signals(name))


def _signals(name: str) -> Iterator[Signal]:
    yield getattr(signals, name)
    backport_signals = sys.modules.get(f"{compat.BACKPORT}.signals")
    if backport_signals is not None:
        yield getattr(backport_signals, name)


def _send_robust(signal: Signal, sender: type, task_result: compat.TaskResult) -> None:
    """Send the signal inside a savepoint of each open transaction.

    Otherwise a receiver's failed query would make the caller's transaction roll back silently.
    """
    if count_receivers(signal) <= 1:  # Django's own receiver makes no query.
        signal.send_robust(sender, task_result=task_result)
        return
    aliases = [connection.alias for connection in connections.all(initialized_only=True) if connection.in_atomic_block]
    with ExitStack() as savepoints:
        for alias in aliases:
            savepoints.enter_context(transaction.atomic(using=alias))
        responses = signal.send_robust(sender, task_result=task_result)
        # `send_robust` has caught the exception, so the savepoints need an explicit rollback.
        if any(isinstance(response, DatabaseError) for _, response in responses):
            for alias in aliases:
                transaction.set_rollback(True, using=alias)
