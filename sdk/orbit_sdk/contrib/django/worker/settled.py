"""Enqueues a project's `on_settled` task when an operator has reconciled a task whose outcome was unknown.

With `@task(on_settled="shop.tasks.charge_settled")`, the named task is the *follower* of the decorated one. When a
reconciliation ends the decorated task, that task is *settled*, and its follower must run. The follower gets the settled
task's arguments, `outcome` and, if it has such a parameter, `result`.
"""

import logging
from collections.abc import Collection
from dataclasses import replace
from typing import Any, NamedTuple, cast

from django.db import Error as DatabaseError

from orbit_sdk.app import App
from orbit_sdk.app.settled import SettledAppTasks
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.django.defining.arguments import types_of
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.defining.payloads import known_task, read_payload
from orbit_sdk.contrib.django.defining.submissions import unchecked_arguments
from orbit_sdk.contrib.django.defining.task import OrbitTask
from orbit_sdk.contrib.django.defining.tenants import following
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.outbox.entries import OutboxConflict
from orbit_sdk.contrib.django.worker.task_worker import project_task
from orbit_sdk.encoding.jsoncodec import decode, encode_text
from orbit_sdk.encoding.typed_marks import payload_of, wrapped_arguments
from orbit_sdk.encoding.typed_writing import stored
from orbit_sdk.errors import ApplicationFull, IdempotencyConflict, InvalidRequest, OrbitError, QueueFull
from orbit_sdk.models.tasks import SubmitTask, Task
from orbit_sdk.tasks.endings import Ending
from orbit_sdk.tasks.restore_tokens import inheriting, restore_token_of
from orbit_sdk.tasks.settled import follower_key, follower_kwargs, is_too_late
from orbit_sdk.tasks.tags import inherited
from orbit_sdk.worker.reporting.masking.scopes import masking

_log = logging.getLogger("orbit_sdk.settled")


class _FollowerCall(NamedTuple):
    """A Django task's follower, and the arguments with which to enqueue it."""

    task: OrbitTask
    args: list[Any]
    kwargs: dict[str, Any]
    payload: object  # the same arguments as JSON, for hiding sensitive ones in logs


class SettledTasks:
    """Enqueues the followers of the settled tasks of the backend `alias`, and of `apps`.

    `has_relay` says that a relay is known to send the outbox. An App's follower can then wait there if its queue is
    full. Otherwise it might never leave the outbox, so only an App with `outbox=True` stores followers there.
    """

    def __init__(self, client: OrbitClient, alias: str, apps: Collection[App], *, has_relay: bool) -> None:
        self._client = client
        self._alias = alias
        self._apps = apps
        self._has_relay = has_relay

    def follow(self, ending: Ending, settled: Task) -> bool:
        """Enqueue the follower of a Django task or an App task. Return False if this code gives the task none."""
        for app in self._apps:
            submit = self._submit_or_store if self._has_relay or app.config.outbox else self._client.submit_task
            if SettledAppTasks(app).follow(self._client, submit, ending, settled):
                return True
        task = project_task(settled)
        on_settled = None if task is None else options_of(task).on_settled
        if on_settled is None:
            return False
        if not is_too_late(self._client, ending, settled):
            self._follow_django_task(ending, settled, on_settled)
        return True

    def _submit_or_store(self, key: str, request: SubmitTask) -> None:
        """Submit an App's follower. If Orbit has no room, store it in the outbox, so that it delays no later one."""
        # Of debounced calls, the one that arrives last runs. A direct submission could overtake an earlier call in the
        # outbox, so all go through the outbox.
        if request.debounce is not None:
            self._store(key, request)
            return
        try:
            self._client.submit_task(key, request)
        except (QueueFull, ApplicationFull):
            self._store(key, request)

    def _store(self, key: str, request: SubmitTask) -> None:
        """Add an App's follower to the outbox, unless a different request has its key already."""
        try:
            entries.add(key, request, backend=self._alias)
        except OutboxConflict:
            _log.info("Another version of the code has enqueued %s (key %s).", request.handler, key)

    def _follow_django_task(self, ending: Ending, settled: Task, on_settled: object) -> None:
        # `masking` hides the arguments of a sensitive task in logs and error reports.
        with masking(settled.payload, when=settled.sensitive):
            follower = self._follower(ending, settled, on_settled)
        if follower is None:
            return
        with (
            masking(follower.payload, when=bool(follower.task.sensitive)),
            # This tells Orbit if the follower may already have run before a restore from a backup.
            inheriting(restore_token_of(settled)),
            # This gives the follower the settled task's tenant.
            following(follower_key(ending), settled.tags),
        ):
            _enqueue(follower.task, follower.args, follower.kwargs)

    def _follower(self, ending: Ending, settled: Task, on_settled: object) -> _FollowerCall | None:
        """Build the call of the settled task's follower. Return None if it cannot be built."""
        call = read_payload(settled.payload)
        if call is None:
            return None
        follower = known_task(on_settled) if isinstance(on_settled, str) else on_settled
        if not hasattr(follower, "enqueue"):  # None, or a task of an App
            _log.error("%s.on_settled: there is no Django task %s", settled.handler, on_settled)
            return None
        follower = cast(OrbitTask, follower)

        # First build the follower's arguments in their stored form. In that form, a value that JSON lacks, such as a
        # UUID, is text with a mark.
        args, kwargs = wrapped_arguments(call.args, call.kwargs, call.typed)
        result = settled.result
        # The result keeps its Decimals only if the follower's parameter `result` is annotated with them.
        if not types_of(follower).declares_decimals_of(result, "result"):
            result = decode(encode_text(result))  # Its Decimals become plain numbers.
        # `stored` gives the result the same stored form as the arguments, because it becomes one of them.
        settled = replace(settled, result=stored(result, "result", decimals_are_json=False))
        kwargs = follower_kwargs(follower.func, args, kwargs, settled, takes_context=follower.takes_context)
        as_json = payload_of(args, kwargs)

        # Then convert the marked values to the types in the follower's annotations, as a caller would pass them.
        args, kwargs = types_of(follower).readable_arguments(args, kwargs)
        # `sensitive=None` keeps the follower's own option, whereas False would turn it off.
        task_to_enqueue = follower.using(
            key=follower_key(ending), sensitive=settled.sensitive or None, tags=inherited(settled.tags)
        )
        return _FollowerCall(task_to_enqueue, args, kwargs, as_json)


def _enqueue(follower: OrbitTask, args: list[Any], kwargs: dict[str, Any]) -> None:
    """Enqueue a follower. Raise an error only if a retry may fix it, and log the others."""
    try:
        # The arguments are not checked against the signature: nobody would see that TypeError, whereas a follower that
        # fails can be replayed.
        with unchecked_arguments():
            follower.enqueue(*args, **kwargs)
    except (OutboxConflict, IdempotencyConflict):
        _log.info("Another version of the code has enqueued %s (key %s).", follower.module_path, follower.key)
    except Exception as error:  # The arguments may be too large, and a `resource_key` function can raise anything.
        retry_may_help = isinstance(error, DatabaseError | OrbitError) and not isinstance(error, InvalidRequest)
        if retry_may_help:
            raise
        message = "The on_settled task %s cannot be enqueued and is skipped: %s (key %s)"
        _log.exception(message, follower.module_path, error, follower.key)
