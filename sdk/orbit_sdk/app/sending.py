"""Sends a task or a flow of an App, and finds it again: directly, or through the outbox of a Django project.

A *flow* is a chain, group or chord, and a `key` is an idempotency key. Repeating a call with its key must return the
earlier task. But the same call may no longer produce the same submission, and the key then causes a conflict:

- A deploy may have renamed the task or changed its options. A `Definition` has the former names, and tells which
  options the call has set itself. Differences in the other options are ignored.
- An earlier release of the SDK may have encoded the call differently. `legacy_form` builds that encoding.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar

from orbit_sdk.app.handles import Found, FoundHandle, TaskHandle
from orbit_sdk.client import in_memory
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.errors import ConfigError, IdempotencyConflict, OrbitError
from orbit_sdk.models import workflow_calls
from orbit_sdk.models.batches import BatchItem
from orbit_sdk.models.tasks import Accepted, SubmitTask
from orbit_sdk.shared.generated_keys import new_direct_key
from orbit_sdk.states import Policy
from orbit_sdk.tasks.batches import submit_many
from orbit_sdk.tasks.named_schedules import ScheduleChange
from orbit_sdk.tasks.repeated_calls import Definition, find_earlier_call
from orbit_sdk.tasks.schedules import task_name_in_errors
from orbit_sdk.tasks.submission_rules import check_submission

if TYPE_CHECKING:
    from orbit_sdk.app.app import App


T = TypeVar("T")
Submission = tuple[str | None, SubmitTask]  # with its idempotency key, if the caller chose one
LegacyForm = Callable[[SubmitTask], SubmitTask]  # converts a submission to what earlier releases sent for the call


class OutboxWriter(Protocol):
    """Writes tasks to an outbox and returns their handles. The Django integration's `OutboxHandle` implements it."""

    def write(self, app: App, key: str | None, task: SubmitTask, definition: Definition | None) -> TaskHandle[Any]: ...

    def write_many(
        self, app: App, submissions: Sequence[Submission], legacy_form: LegacyForm, definition: Definition
    ) -> list[TaskHandle[Any]]: ...

    def find(self, app: App, result_id: str) -> Found: ...

    def write_schedule_change(self, name: str, change: ScheduleChange) -> None: ...

    def project_client(self) -> OrbitClient | None: ...

    async def in_database_thread(self, function: Callable[[], T]) -> T: ...


class Outbox(NamedTuple):
    """What an App needs from a Django project's outbox."""

    writer: OutboxWriter
    conflict: type[OrbitError]  # what `writer` raises for a key that was used with other content
    find_policy: Callable[[], Policy | None]  # returns the namespace's policy (STRICT or AGED), if it is known


_outbox: Outbox | None = None


def register_outbox(outbox: Outbox) -> None:
    """Set the outbox for Apps with `outbox=True`. The Django app calls this, so this package need not import it."""
    global _outbox
    _outbox = outbox


def send(
    app: App,
    key: str | None,
    task: SubmitTask,
    *,
    legacy_form: Callable[[], SubmitTask],
    definition: Definition | None = None,
) -> TaskHandle[Any]:
    """Submit `task`, directly or through the outbox, and return its handle.

    `legacy_form` builds what earlier releases sent for the same call. It is tried if `key` already has other content,
    because such a release may have used the key.
    """
    key = key or workflow_calls.next_key(task.handler, task.payload)
    submit: Callable[[SubmitTask], TaskHandle[Any]]
    conflict: type[OrbitError]
    if app.config.outbox:
        check_before_sending(app, task)
        outbox = _registered_outbox()
        submit = partial(outbox.writer.write, app, key, definition=definition)
        conflict = outbox.conflict
    else:
        submit = partial(_submit, app, key, definition)
        conflict = IdempotencyConflict
    try:
        return submit(task)
    except conflict:
        # The key is in use, so this creates nothing: it finds the existing task, or raises the conflict again.
        return submit(legacy_form())


def _submit(app: App, key: str | None, definition: Definition | None, task: SubmitTask) -> TaskHandle[Any]:
    """Submit directly. After a conflict, return the earlier task if only the task's definition has changed since."""
    try:
        return app._submit(key, task)
    except IdempotencyConflict:
        if key is None or definition is None:
            raise
        earlier = find_earlier_call(app.client, key, task, definition, deadline=app.config.submit_seconds)
        if earlier is None:
            raise
        return TaskHandle(app, earlier, key)


def send_many(
    app: App, submissions: Sequence[Submission], *, legacy_form: LegacyForm, definition: Definition
) -> list[TaskHandle[Any]]:
    """Like `send` for each submission, with few statements or requests."""
    submissions = [(key or workflow_calls.next_key(task.handler, task.payload), task) for key, task in submissions]
    if app.config.outbox:
        # Checking the first is enough. The others differ only in their arguments and keys, which are checked already.
        for _, task in submissions[:1]:
            check_before_sending(app, task)
        return _registered_outbox().writer.write_many(app, submissions, legacy_form, definition)

    def submit_one(item: BatchItem) -> Accepted:
        handle = send(app, item.key, item.task, legacy_form=partial(legacy_form, item.task), definition=definition)
        return handle.accepted

    items = [BatchItem(key or new_direct_key(), task) for key, task in submissions]
    # This sends batches, and calls `submit_one` for each item that its batch did not accept.
    receipts = submit_many(app.client, items, submit_one, seconds=app.config.submit_seconds)
    return [TaskHandle(app, accepted, item.key) for item, accepted in zip(items, receipts, strict=True)]


def send_schedule_change(app: App, name: str, change: ScheduleChange) -> None:
    """Set or delete the schedule `name`, directly or through the outbox."""
    if app.config.outbox:
        _registered_outbox().writer.write_schedule_change(name, change)
    else:
        change.send(app.client)


def check_before_sending(app: App, task: SubmitTask) -> None:
    """Raise ConfigError if Orbit would refuse the task.

    A task from the outbox or from a flow reaches Orbit later, when its caller can no longer see a refusal.
    """
    with task_name_in_errors(task.handler):
        check_submission(task, partial(policy_of_app, app))


def policy_of_app(app: App) -> Policy | None:
    """The policy (STRICT or AGED) of the App's namespace, or None if finding it out would need a request."""
    if app.config.outbox:
        return _registered_outbox().find_policy()
    is_testing_in_memory = in_memory.orbit is not None
    if not is_testing_in_memory and app._client is None and not app._has_own_credentials:
        # The App has no credentials yet, so `app.credentials` would use the Django project's. That could be the wrong
        # namespace: `manage.py check` often runs without the environment variables that name the App's own server.
        # So the policy counts as unknown.
        return None
    try:
        return app.credentials.policy
    except ConfigError:  # `manage.py check` needs no credentials.
        return None


def find(app: App, result_id: str) -> Found:
    """Look up a task by the `id` of its handle. Raises NotFound."""
    if app.config.outbox:
        return _registered_outbox().writer.find(app, result_id)
    task = app.client.get_task(result_id)
    return Found(FoundHandle(app, task.task_id), task.handler, task.handler_version)


def project_client(app: App) -> OrbitClient | None:
    """The client of the Django project whose outbox the App uses, if there is one."""
    return _outbox.writer.project_client() if app.config.outbox and _outbox is not None else None


async def in_thread(app: App, function: Callable[[], T]) -> T:
    """Call `function` without blocking the event loop. With the outbox, it runs in Django's database thread."""
    with workflow_calls.from_coroutine():
        if app.config.outbox:
            return await _registered_outbox().writer.in_database_thread(function)
        return await asyncio.to_thread(function)


def _registered_outbox() -> Outbox:
    if _outbox is None:
        raise ConfigError('Config(outbox=True) needs a Django project with "orbit_sdk.contrib.django" installed')
    return _outbox
