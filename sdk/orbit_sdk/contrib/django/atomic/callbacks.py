"""Runs the `on_commit` callbacks of atomic work.

A crash after the commit loses them, and no retry registers them again. So a callback that only writes to the outbox
runs before the commit, and its rows are held until its turn. No other may: a rollback would not undo its effect.
"""

from collections.abc import Callable
from datetime import timedelta
from functools import partial, singledispatch
from types import MethodType
from typing import Any

from django.db import Error as DatabaseError
from django.db import router
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils import timezone

from orbit_sdk.app.canvas import Flow
from orbit_sdk.app.handles import TaskHandle
from orbit_sdk.app.tasks import AppTask
from orbit_sdk.contrib.django.atomic.callees import Attribute, Call, calls_in, value_of
from orbit_sdk.contrib.django.atomic.escapes import writes_to_outbox
from orbit_sdk.contrib.django.atomic.holds import Holds
from orbit_sdk.contrib.django.destinations import orbit_backends
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.internals.django import commit_hooks, runs_commit_hooks, take_commit_hooks
from orbit_sdk.tasks.controls import Controls
from orbit_sdk.worker.workflows.caller import Caller

Callback = Callable[[], object]

_METHODS = ("enqueue", "enqueue_many", "delay", "apply_async", "cancel", "signal")
_WITHOUT_EFFECT = (str, int, float, list, dict, len, timedelta, timezone.now)
# An enqueue registers callbacks of these modules, for which nothing has to wait.
_OWN_MODULES = ("orbit_sdk.contrib.django.outbox.wakeups", "orbit_sdk.contrib.celery.transactions")
_RAISED = "an on_commit callback raised %s"
_CAN_BE_LOST = (
    "the on_commit callback %s wrote to the outbox after the commit, so a crash could have lost that call. "
    "Make the call in the atomic function itself"
)


class Callbacks:
    """Those that are registered from now on.

    Django would drop them after a lost reply, and would raise their errors as if the commit had failed.
    """

    def __init__(self, ctx: Caller, connection: BaseDatabaseWrapper) -> None:
        self._ctx = ctx
        self._connection = connection
        self._start = len(commit_hooks(connection))
        self._remaining: list[Callback] = []
        self._holds = Holds(ctx, connection.alias)

    def before_commit(self) -> None:
        connection = self._connection
        must_wait = False
        while not connection.needs_rollback and (callbacks := take_commit_hooks(connection, self._start)):
            has_outbox = connection.alias == router.db_for_write(OutboxEntry)
            for callback in callbacks:
                if not (has_outbox and _only_uses_outbox(callback)):
                    self._remaining.append(partial(self._call_late, callback))
                    must_wait = must_wait or getattr(callback, "__module__", None) not in _OWN_MODULES
                elif must_wait and runs_commit_hooks(connection):  # In a TestCase, its turn may never come.
                    self._holds.add(partial(self._call_early, callback))
                    self._remaining.append(self._holds.release_next)
                else:
                    self._call_early(callback)

    def after_commit(self) -> None:
        for callback in self._remaining:
            if self._connection.in_atomic_block:  # of a test, or of a caller of the ImmediateBackend
                self._connection.on_commit(callback)
            else:
                callback()

    def _call_early(self, callback: Callback) -> None:
        try:
            callback()
        except DatabaseError:  # The transaction is broken, and a retry can succeed.
            raise
        except Exception as error:
            self._ctx.log.error(_RAISED, type(error).__name__, exc_info=error)

    def _call_late(self, callback: Callback) -> None:
        has_written = False

        def watch(execute: Callable[..., object], sql: object, *others: object) -> object:
            nonlocal has_written
            has_written = has_written or writes_to_outbox(str(sql))
            return execute(sql, *others)

        try:
            with self._holds.renewed(), self._connection.execute_wrapper(watch):
                callback()
        except BaseException as error:  # Not even SystemExit or Unknown changes the fact that the work is committed.
            self._ctx.log.error(_RAISED, type(error).__name__, exc_info=error)
        if has_written:
            function = _without_arguments(callback)
            self._ctx.log.warning(_CAN_BE_LOST, getattr(function, "__qualname__", type(function).__name__))


@singledispatch
def sends_through_outbox(task: Any) -> bool:
    """Another task library registers its classes here, to say whether their `delay()` writes to the outbox."""
    return False


def _only_uses_outbox(callback: Callback) -> bool:
    if _is_outbox_method(_without_arguments(callback)):
        return True
    effects = [call for call in calls_in(callback) or () if _may_have_effect(call)]
    return bool(effects) and all(_is_outbox_method(call.callee) for call in effects)


def _without_arguments(callback: Callback) -> object:
    return callback.func if isinstance(callback, partial) else callback


def _may_have_effect(call: Call) -> bool:
    function = value_of(call.callee)
    return not any(function is one for one in _WITHOUT_EFFECT) and not _is_outbox_task(call)


def _is_outbox_method(callee: object) -> bool:
    if type(callee) is MethodType:
        callee = Attribute(callee.__self__, getattr(callee, "__name__", ""))
    if type(callee) is not Attribute or callee.name not in _METHODS:
        return False
    owner: Any = callee.owner
    kind = type(owner)
    if sends_through_outbox.dispatch(kind)(owner):
        return True
    if issubclass(kind, AppTask):
        return bool(owner.app.config.outbox)
    if issubclass(kind, Flow):
        return all(task.app.config.outbox for task in owner.tasks)
    if issubclass(kind, TaskHandle):  # Only that of an outbox has a reference. Its cancel() contacts Orbit at once.
        return callee.name == "signal" and "reference" in vars(owner)
    return _is_outbox_task(owner.task if issubclass(kind, Controls) else owner)


def _is_outbox_task(found: Any) -> bool:
    """Whether this is a Django task that is enqueued through the outbox, or a call of `using()` that returns one."""
    if type(found) is Call:
        if type(found.callee) is not Attribute or found.callee.name != "using":
            return False
        return found.keywords is not None and "backend" not in found.keywords and _is_outbox_task(found.callee.owner)
    if not (backends := orbit_backends()):
        return False
    from orbit_sdk.contrib.django.compat import Task  # A project that only uses the outbox needs no tasks library.

    return issubclass(type(found), Task) and found.backend in backends and backends[found.backend].uses_outbox
