"""Sends a task or a flow of an App, and finds it again: directly, or through the outbox of a Django project."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol, TypeVar

from orbit_sdk.app.app_client import AppClient
from orbit_sdk.app.handles import Found, FoundHandle, TaskHandle
from orbit_sdk.client import in_memory
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.errors import ConfigError
from orbit_sdk.models import workflow_calls
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.states import Policy
from orbit_sdk.tasks.calls import Definition, Outgoing, Tenants, submit_call, submit_calls
from orbit_sdk.tasks.named_schedules import ScheduleChange
from orbit_sdk.tasks.reading import TaskReader
from orbit_sdk.tasks.schedules import task_name_in_errors
from orbit_sdk.tasks.submission_rules import check_submission
from orbit_sdk.worker.project_parts import project_part
lazy from orbit_sdk.client.blocking import OrbitClient

T = TypeVar("T")


class OutboxWriter(Protocol):
    """The Django integration's `OutboxHandle` implements this."""

    def write(self, app: AppClient, call: Outgoing, definition: Definition) -> TaskHandle[Any]: ...

    def write_many(
        self, app: AppClient, calls: Sequence[Outgoing], definition: Definition
    ) -> list[TaskHandle[Any]]: ...

    def find(self, app: AppClient, result_id: str) -> Found: ...

    def sent_call(self, app: AppClient, key: str) -> workflow_calls.SentCall | None: ...

    def write_schedule_change(self, name: str, change: ScheduleChange) -> None: ...

    def project_client(self) -> OrbitClient | None: ...

    async def in_database_thread(self, function: Callable[[], T]) -> T: ...


def tenants() -> Tenants:
    """Return the Django project's `Tenants`, or the base class outside a project."""
    kind: type[Tenants] = project_part("tenants") or Tenants
    return kind()


def send(app: AppClient, call: Outgoing, definition: Definition) -> TaskHandle[Any]:
    if app.config.outbox:
        check_before_sending(app, call.template)
        return _outbox().write(app, call, definition)
    return TaskHandle(app, submit_call(app.client, call, definition, seconds=app.config.submit_seconds), call.key)


def send_many(app: AppClient, calls: Sequence[Outgoing], definition: Definition) -> list[TaskHandle[Any]]:
    if app.config.outbox:
        # Checking the first is enough. The others differ only in their arguments and keys, which are checked already.
        for call in calls[:1]:
            check_before_sending(app, call.template)
        return _outbox().write_many(app, calls, definition)
    receipts = submit_calls(app.client, calls, definition, seconds=app.config.submit_seconds)
    return [TaskHandle(app, accepted, call.key) for call, accepted in zip(calls, receipts, strict=True)]


def send_schedule_change(app: AppClient, name: str, change: ScheduleChange) -> None:
    if app.config.outbox:
        _outbox().write_schedule_change(name, change)
    else:
        change.send(app.client)


def check_before_sending(app: AppClient, task: SubmitTask) -> None:
    """Raise ConfigError if Orbit would refuse the task.

    A task from the outbox or from a flow reaches Orbit later, when its caller can no longer see a refusal.
    """
    with task_name_in_errors(task.handler):
        check_submission(task, partial(policy_of_app, app))


def policy_of_app(app: AppClient) -> Policy | None:
    """Return the namespace's policy, or None if finding it out would need a request."""
    if app.config.outbox:
        _outbox()  # It raises ConfigError outside a Django project.
        policy: Policy | None = project_part("policy")()
        return policy
    is_testing_in_memory = in_memory.orbit is not None
    if not is_testing_in_memory and app._client is None and not app._has_own_credentials:
        # `app.credentials` would use the Django project's, which could be for another namespace: `manage.py check`
        # often runs without the environment variables that name the App's own server.
        return None
    try:
        return app.credentials.policy
    except ConfigError:  # `manage.py check` needs no credentials.
        return None


def find(app: AppClient, result_id: str) -> Found:
    if app.config.outbox:
        return _outbox().find(app, result_id)
    task = app.client.get_task(result_id)
    return Found(FoundHandle(app, task.task_id), task.handler, task.handler_version, task.tags)


async def in_thread[T](app: AppClient, function: Callable[[], T]) -> T:
    """Call `function` without blocking the event loop. With the outbox, it runs in Django's database thread."""
    run = _outbox().in_database_thread if app.config.outbox else asyncio.to_thread
    return await workflow_calls.from_coroutine(lambda: run(function))


def sent_call(app: AppClient, key: str) -> workflow_calls.SentCall | None:
    if app.config.outbox:
        return _outbox().sent_call(app, key)
    return TaskReader(app.client).sent_call(reference_of(key))


def _outbox() -> OutboxWriter:
    writer: OutboxWriter | None = project_part("outbox")
    if writer is None:
        raise ConfigError('Config(outbox=True) needs a Django project with "orbit_sdk.contrib.django" installed')
    return writer
