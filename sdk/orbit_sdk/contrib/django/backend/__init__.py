"""Implements a `TASKS` backend on Orbit.

    TASKS = {
        "default": {
            "BACKEND": "orbit_sdk.contrib.django.OrbitBackend",
            "QUEUES": ["default", "email"],             # default: ["default"]; created in Orbit on first use
            "OPTIONS": {
                "URL": "https://orbit.example",         # default: ORBIT_URL, or the credentials file's own
                "CREDENTIALS_FILE": "/etc/orbit.json",  # default: ORBIT_CREDENTIALS_FILE
                "POLICY": "STRICT",                     # default: the file's
            },
        }
    }

`enqueue` bypasses the outbox and submits the task at once, outside any transaction, if this package is not in
INSTALLED_APPS or OPTIONS has `CLIENT` (the OrbitClient to use) or `SUBMIT_SECONDS` (how long to retry a submission, 30
by default).

Orbit's states become READY (SCHEDULED, READY, RESERVED), RUNNING (RUNNING, and UNKNOWN, which is not final), SUCCESSFUL
or FAILED (FAILED, CANCELED, EXPIRED, and a refused outbox entry). `result.metadata["orbit_state"]` has Orbit's own
state.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import Any, ClassVar

from asgiref.sync import sync_to_async
from django.apps import apps
from django.conf import settings
from django.core import checks
from django.utils import timezone

from orbit_sdk.client import in_memory
from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.backend import setting_checks
from orbit_sdk.contrib.django.compat import DjangoTask
from orbit_sdk.contrib.django.defining import submissions, tenants
from orbit_sdk.contrib.django.defining.options import InvalidSetting, options_of
from orbit_sdk.contrib.django.defining.payloads import DECLARED_TASKS, VERSION, Call, is_payload, known_task
from orbit_sdk.contrib.django.defining.prepared import prepared
from orbit_sdk.contrib.django.defining.submissions import orbit_priority
from orbit_sdk.contrib.django.defining.task import (
    OrbitTask,
    OrbitTaskCanceled,
    OrbitTaskExpired,
    OrbitTaskFailed,
    as_invalid_task,
    copy_task,
)
from orbit_sdk.contrib.django.results import building, by_id, finding
from orbit_sdk.contrib.django.results.building import class_path, worker_ids
from orbit_sdk.contrib.django.results.result import OrbitTaskResult, ResultBackend
from orbit_sdk.contrib.django.server.connection import create_client, has_development_entries, is_configured
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.contrib.django.sharing.destinations import destination_of
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.errors import ConfigError
from orbit_sdk.models import workflow_calls
from orbit_sdk.states import Policy
from orbit_sdk.tasks.calls import Calls
from orbit_sdk.tasks.controls import check_reason, warn_of_refused
from orbit_sdk.tasks.options import HORIZON
from orbit_sdk.tasks.schedule_option import Schedule
lazy from orbit_sdk.client.blocking import OrbitClient
lazy from orbit_sdk.contrib.django.backend import enqueueing
lazy from orbit_sdk.contrib.django.outbox import batches, tag_cancels
lazy from orbit_sdk.contrib.django.results.database_reader import DatabaseReader
lazy from orbit_sdk.tasks.named_schedules import named_plan, schedule_change
lazy from orbit_sdk.tasks.reading import TaskReader
lazy from orbit_sdk.tasks.schedules import TaskPlan

__all__ = [
    "VERSION",
    "OrbitBackend",
    "OrbitTask",
    "OrbitTaskCanceled",
    "OrbitTaskExpired",
    "OrbitTaskFailed",
    "OrbitTaskResult",
    "class_path",
    "is_payload",
    "known_task",
    "orbit_priority",
    "worker_ids",
]

SUBMIT_SECONDS = 30.0


class OrbitBackend(ResultBackend, compat.BaseTaskBackend):
    """Enqueues into the project's outbox or directly, and reads results from the outbox and from Orbit."""

    task_class = OrbitTask
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    known_tasks: ClassVar[dict[tuple[str, str], DjangoTask]] = DECLARED_TASKS

    # -- Set-up

    @property
    def uses_outbox(self) -> bool:
        """Whether `enqueue` writes to the outbox. Otherwise it submits the task to Orbit at once."""
        asks_for_direct_submission = "CLIENT" in self.options or "SUBMIT_SECONDS" in self.options
        return apps.is_installed(building.APP) and not asks_for_direct_submission

    @property
    def client(self) -> OrbitClient:
        """The client, created on first use. Raises ConfigError if no server is configured."""
        if "CLIENT" in self.options:
            given: OrbitClient = self.options["CLIENT"]
            return given
        return in_memory.orbit or self._own_client

    @cached_property
    def _own_client(self) -> OrbitClient:
        return create_client(self.options)

    @property
    def reader(self) -> TaskReader:
        """The reader of tasks. It queries Orbit's tables if they are beside the project's, and otherwise the API.

        Raises ConfigError.
        """
        has_given_client = in_memory.orbit or "CLIENT" in self.options
        node = None if has_given_client else node_options(self.options)
        if node is None or not node.is_derived:
            return TaskReader(self.client)

        return DatabaseReader(self.client, node)

    @property
    def policy(self) -> Policy:
        """The namespace's policy, or AGED if this process does not know it."""
        return self.known_policy() or Policy.AGED

    def _has_development_entries(self) -> bool:
        return has_development_entries(self.options)

    def known_policy(self) -> Policy | None:
        """The namespace's policy, if this process knows it. Makes no request, because `enqueue` needs it."""
        if self.options.get("POLICY"):
            return Policy(setting_checks.policy_name(self.options))
        try:
            return self.client.credentials.policy
        except ConfigError:
            return None  # A web process does not need credentials.

    def check(self, **kwargs: Any) -> Iterable[checks.CheckMessage]:  # type: ignore[override]  # Django iterates.
        """Run the system checks of this backend's settings."""
        yield from setting_checks.check_settings(self)
        if is_configured(self.options):
            yield from self.check_connection()

    def check_connection(self) -> Iterable[checks.CheckMessage]:
        """Warn about missing credentials. They are no error, because a web process that only enqueues needs none."""
        yield from setting_checks.check_client(self)

    def submit_seconds(self) -> float:
        """How long to retry a direct submission. Raises ConfigError."""
        given = self.options.get("SUBMIT_SECONDS", SUBMIT_SECONDS)
        error = ConfigError(f"SUBMIT_SECONDS must be a number of seconds, 0 or more, not {given!r}")
        try:
            seconds = float(given)
        except TypeError, ValueError:
            raise error from None
        if not seconds >= 0:  # also NaN
            raise error
        return seconds

    def validate_task(self, task: DjangoTask) -> None:
        """Raise InvalidTaskError if the task's options are invalid, and otherwise add it to `known_tasks`."""
        super().validate_task(task)
        run_after = submissions.aware_run_after(task)
        if run_after and run_after - timezone.now().astimezone() > HORIZON:
            raise compat.InvalidTaskError(f"run_after must be at most {HORIZON.days:,} days ahead.")
        # `manage.py check` and `enqueue()` report an invalid setting. It must not stop the import of every task.
        with as_invalid_task(task), suppress(InvalidSetting):
            prepared(task, self)
        self.known_tasks.setdefault((self.alias, task.module_path), task)

    # -- Enqueueing

    def enqueue(  # type: ignore[override]  # The result is not generic.
        self, task: DjangoTask, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> OrbitTaskResult:
        """Write the task to the outbox. It is submitted if and only if the current transaction commits.

        Raises TypeError for arguments that do not fit the function.
        Raises InvalidRequest for arguments that cannot be sent, and OutboxConflict if the key was used with different
        content. Without the outbox (see `uses_outbox`), it calls `submit_task_until_known` and raises its errors.
        """
        self.validate_task(task)
        return enqueueing.enqueue(self, task, args, kwargs)

    async def aenqueue(  # type: ignore[override]  # The result is not generic.
        self, task: DjangoTask, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> OrbitTaskResult:
        return await workflow_calls.from_coroutine(lambda: sync_to_async(self.enqueue)(task, args, kwargs))

    def enqueue_many(self, task: DjangoTask, calls: Calls) -> list[OrbitTaskResult]:
        """Enqueue the task once for each `(args, kwargs)` in `calls`, and return the results in the same order.

        With the outbox, all calls are written or none. An error names the call that caused it.
        """
        self.validate_task(task)
        return enqueueing.enqueue_many(self, task, calls)

    async def aenqueue_many(self, task: DjangoTask, calls: Calls) -> list[OrbitTaskResult]:
        return await workflow_calls.from_coroutine(lambda: sync_to_async(self.enqueue_many)(task, calls))

    # -- Schedules

    def change_schedule(self, task: OrbitTask, name: str, schedule: Schedule | None) -> None:
        """Set the task's schedule `name`, or delete it for None. See `OrbitTask.set_schedule`."""
        plan = None
        with as_invalid_task(task):
            scope = tenants.current_scope(self.options)
            name = scope.name(name)
            if schedule is not None:
                schedule = replace(schedule, name=name)
                scheduled = copy_task(task)  # The time zone in DEFAULTS applies only to a task with a schedule.
                object.__setattr__(scheduled, "schedule", (schedule,))
                plan = self.plan_of(scheduled, schedule, self.known_policy())
                plan = replace(plan, task=scope.submission(plan.task))
            options = options_of(task, self)
            overridden = submissions.definition_of(task, options).overridden
            change = schedule_change(task.module_path, options, name, plan, overridden)
        if self.uses_outbox:
            batches.store_schedule_change(name, change, backend=self.alias)
        else:
            change.send(self.client)

    def plan_of(self, task: DjangoTask, schedule: Schedule, policy: Policy | None) -> TaskPlan:
        """Return the schedule as a *plan*, the API's form of it. Each run is like an `enqueue` of its arguments.

        Raises TypeError or ValueError.
        """
        options = options_of(task, self)
        # This result, which has no id, only gives the arguments the form in which the task will receive them.
        result = building.new_result(task, "", args=schedule.args, kwargs=schedule.kwargs or {}, alias=self.alias)
        submissions.check_arguments(task, self, result.args, result.kwargs)
        submission = submissions.submission_of(task, Call(result.args, result.kwargs, task.priority), policy, options)
        names = [task.module_path, *(options.aliases or ())]
        return named_plan(schedule, submission, options, names, settings.TIME_ZONE or "UTC")

    # -- Tags

    def find_results(
        self,
        *,
        tag: str,
        task: DjangoTask | Collection[DjangoTask] | None = None,
        status: str | Collection[str] | None = None,
        before: str | None = None,
        limit: int = 20,
    ) -> list[OrbitTaskResult]:
        """Return up to `limit` results that have the tag, newest first, including calls that are still in the outbox.

        `task` and `status` each take one value or a list. `before` is the id of the last result of the previous page.
        Raises ConfigError for an invalid argument, and TaskResultDoesNotExist for an unknown `before`.
        """
        return finding.find_results(self, self._stored_tag(tag), task, status, before, limit)

    async def afind_results(
        self,
        *,
        tag: str,
        task: DjangoTask | Collection[DjangoTask] | None = None,
        status: str | Collection[str] | None = None,
        before: str | None = None,
        limit: int = 20,
    ) -> list[OrbitTaskResult]:
        """The async form of `find_results`."""
        return await sync_to_async(self.find_results)(tag=tag, task=task, status=status, before=before, limit=limit)

    def cancel_all(self, *, tag: str, reason: str | None = None) -> None:
        """Cancel the unfinished tasks that have the tag, and their descendants, if the current transaction commits.

        It covers calls that are still in the outbox, but not UNKNOWN tasks or those that are enqueued later.
        Raises ConfigError for an invalid tag, and InvalidRequest for an invalid reason.
        """
        tag = self._stored_tag(tag)
        check_reason(reason)
        workflow_calls.cancel(lambda: self._cancel_tag(tag, reason), target=tag, is_tag=True)

    def _cancel_tag(self, tag: str, reason: str | None) -> None:
        if self.uses_outbox:
            tag_cancels.cancel_all(self.reader, tag, reason, destination_of(self.alias))
        else:
            warn_of_refused(self.client.cancel_tasks(tag=tag, reason=reason).refused)

    async def acancel_all(self, *, tag: str, reason: str | None = None) -> None:
        """The async form of `cancel_all`."""
        await workflow_calls.from_coroutine(lambda: sync_to_async(self.cancel_all)(tag=tag, reason=reason))

    def _stored_tag(self, tag: str) -> str:
        """Return the tag in the form that the current tenant's tasks have. Raises ConfigError."""
        return tenants.current_scope(self.options).name(checked_name(tag, "tag"))

    # -- Results

    def get_result(self, result_id: str) -> OrbitTaskResult:
        """Return the result with this id.

        Raises TaskResultDoesNotExist for a malformed id, or one that the outbox or Orbit no longer keeps.
        """
        return by_id.read_result(self, result_id)

    def get_unrefreshed_result(self, result_id: str) -> OrbitTaskResult:
        """Like `get_result`, but without a request to Orbit if the outbox has the task."""
        entry = by_id.outbox_entry(self, result_id)
        if entry is None:
            return self.get_result(result_id)
        return building.result_of_entry(self, result_id, entry, refresh=False)

    def wait_for(self, result_id: str, timeout: float | None) -> OrbitTaskResult:
        """Return the result once the task has ended or its outcome is unknown; see `OrbitTaskResult.wait`."""
        return by_id.wait_for_result(self, result_id, timeout)
