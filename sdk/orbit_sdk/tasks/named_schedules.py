"""Builds the plans of named schedules, which are called `<task name>:<schedule name>`, and changes them at run time."""

from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from orbit_sdk.client.queue_lookup import looks_up_queues
from orbit_sdk.contract.limits import NAME_LENGTH_MAX
from orbit_sdk.encoding.jsoncodec import InvalidJson, encode
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.encoding.wire import post, without_none
from orbit_sdk.errors import ConfigError, InvalidRequest, NotFound
from orbit_sdk.models import workflow_calls
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.tasks.schedule_option import Schedule
lazy from orbit_sdk.client.answers import any_object
lazy from orbit_sdk.client.blocking import OrbitClient
lazy from orbit_sdk.client.queue_names import look_up_again
lazy from orbit_sdk.tasks.schedules import SCHEDULE_MEMBERS, TaskPlan
lazy from orbit_sdk.tasks.submission_rules import check_submission


# A mixin that gives Django tasks and App tasks their methods for changing schedules.
class Schedulable:
    __slots__ = ()

    def set_schedule(
        self,
        name: str,
        when: str | timedelta,
        *,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
        timezone: str | ZoneInfo | None = None,
    ) -> None:
        """Create or replace this task's schedule `name`. The parameters are those of `Schedule`. Safe to repeat.

        With the outbox, the change commits with the current transaction, and a relay delivers it. Without it, the call
        raises ConnectionLost if Orbit does not respond, and FailedPrecondition at an operator's limit of schedules.
        """
        workflow_calls.check()
        self._change_schedule(name, Schedule(name, when, args=args, kwargs=kwargs, timezone=timezone))

    def delete_schedule(self, name: str) -> None:
        """Delete this task's schedule `name`, if it exists. The request is sent like that of `set_schedule`."""
        workflow_calls.check()
        self._change_schedule(checked_name(name, "a schedule's name"), None)

    async def aset_schedule(
        self,
        name: str,
        when: str | timedelta,
        *,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
        timezone: str | ZoneInfo | None = None,
    ) -> None:
        await self._in_thread(partial(self.set_schedule, name, when, args=args, kwargs=kwargs, timezone=timezone))

    async def adelete_schedule(self, name: str) -> None:
        await self._in_thread(partial(self.delete_schedule, name))

    def _change_schedule(self, name: str, schedule: Schedule | None) -> None:
        """None deletes the schedule."""
        raise NotImplementedError

    async def _in_thread(self, function: Callable[[], None]) -> None:
        raise NotImplementedError


def named_plan(
    schedule: Schedule, submission: SubmitTask, options: TaskOptions, task_names: Sequence[str], timezone: str
) -> TaskPlan:
    """Check a schedule and build its plan.

    `task_names` has the task's current name, and then its aliases. `timezone` is the default.
    """
    options.check_for_schedule(schedule)
    if submission.available_at is not None:
        raise ConfigError("a schedule cannot have run_after, because it sets the start time itself")
    # The request may be sent after a commit, which is too late to report a mistake in the call.
    check_submission(submission)
    try:
        encode(submission.payload)
    except InvalidJson as error:
        raise InvalidRequest("task.payload", str(error)) from None
    name, *aliases = _plan_names(task_names, schedule.name)
    zone = str(schedule.timezone or options.timezone or timezone)
    return TaskPlan(name, schedule.when, zone, submission, tuple(aliases))


class ScheduleChange(NamedTuple):
    """One call of `set_schedule` or `delete_schedule`, which may wait in an outbox."""

    name: str
    deleted: list[str]  # the plans to delete: those under the task's former names, and `name` in a deletion
    times: dict[str, Any]  # an interval, or a cron expression and a time zone
    task: SubmitTask | None  # None for a deletion
    own_options: list[str] | None = None  # the members of `task` that the caller chose; deploys update only the others

    def send(self, client: OrbitClient) -> None:
        if self.task is not None:
            _set_plan(client, self.name, self.times, self.task, self.own_options)
        # With `renamed`, the server also deletes a plan that had this name before its task was renamed. Only a deletion
        # may ask for that, or it could delete the plan that `_set_plan` has just set.
        is_deletion = self.task is None
        for name in self.deleted:
            client.call(post("/v1/plans:delete", {"name": name, "renamed": is_deletion}, any_object))


def schedule_change(
    task_name: str, options: TaskOptions, name: str, plan: TaskPlan | None, overridden: Collection[str] = ()
) -> ScheduleChange:
    """A `plan` of None deletes the schedule. `overridden` names the options that the call has set itself."""
    if any(declared.name == name for declared in options.named_schedules):
        raise ConfigError(f"the schedule {name!r} is declared in code, so change it there")
    current, *former = _plan_names([task_name, *(options.aliases or ())], name)
    # The plans under the task's former names are deleted in both cases, because they would keep firing.
    if plan is None:
        return ScheduleChange(current, deleted=[current, *former], times={}, task=None)
    own_options = [member for option, member in SCHEDULE_MEMBERS.items() if option in overridden]
    return ScheduleChange(current, deleted=former, times=plan.times, task=plan.run, own_options=own_options)


def _plan_names(task_names: Sequence[str], name: str) -> list[str]:
    """Return the plan's name under each of the task's names. A former name that is too long never had a plan."""
    current, *former = dict.fromkeys(f"{task_name}:{name}" for task_name in task_names)
    checked_name(current, "the task's name together with the schedule's name")
    return [current, *(plan_name for plan_name in former if len(plan_name) <= NAME_LENGTH_MAX)]


@looks_up_queues
def _set_plan(
    client: OrbitClient, name: str, times: dict[str, Any], task: SubmitTask, own_options: list[str] | None
) -> None:
    document = {"name": name, "definition": client.plan_definition(task, **times), "own_options": own_options}
    call = post("/v1/plans:set", without_none(document), any_object)
    try:
        client.call(call)
    except NotFound as error:
        # A relay's client creates a missing queue when it looks it up, so a retry may succeed.
        queue_was_deleted = any("deleted" in detail for detail in error.details)
        if not queue_was_deleted or not look_up_again(client, task.queue):
            raise
        client.call(call)
