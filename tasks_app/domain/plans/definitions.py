"""Parses the structure of a plan's definition, and validates its values."""

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Final, Self

from msgspec import Meta, structs

from tasks_app import limits
from tasks_app.contract.declarations import (
    Fault,
    Message,
    Omittable,
    between,
    child_path,
    choice,
    doc,
    part_of,
    value_faults,
)
from tasks_app.contract.task_fields import TaskRequest
from tasks_app.domain.plans.schedule import BadSchedule, Cron, Interval, Misfire, Overlap, Schedule, Timing
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import InvalidArgument
from tasks_app.limits import CATCH_UP_LIMIT_DEFAULT, CATCH_UP_LIMIT_MAX
from tasks_app.rules.submission_request import SubmitRequest, request_of, semantic_fault, time_fault
from tasks_app.states import Policy
from tasks_app.wire.strict_json import JsonValue, error_of, parse_document, read_structure

# The members of a submission that a plan's task must not have. `available_at` and `debounce` would set the start time,
# which is the schedule's job. The parent's members and `restore_token` come from one run of another task, which a plan
# cannot refer to. A `sensitive` payload must be erased, but a plan keeps its payload for good.
TASK_MEMBERS_UNKNOWN: Final = (
    "available_at",
    "debounce",
    "parent_task_id",
    "parent_fencing_token",
    "undo",
    "committed",
    "aliases",
    "restore_token",
    "sensitive",
)
PlanTask: Final = part_of(
    TaskRequest, "PlanTask", [name for name in TaskRequest.__struct_fields__ if name not in TASK_MEMBERS_UNKNOWN]
)


class PlanSchedule(Message):
    cron: Annotated[
        Omittable[str],
        Meta(extra_json_schema={"minLength": len("@daily"), "maxLength": limits.CRON_LENGTH_MAX}),
        doc("A five-field cron expression or a shortcut such as @daily, evaluated in `timezone`."),
    ] = None
    timezone: Annotated[Omittable[str], doc("A time zone name, such as Europe/Berlin or UTC. Only with `cron`.")] = None
    interval_ms: Annotated[
        Omittable[int],
        Meta(extra_json_schema={"minimum": limits.PLAN_INTERVAL_MS_MIN, "maximum": limits.PLAN_INTERVAL_MS_MAX}),
        doc("In place of `cron` and `timezone`: the interval, measured from the activation of the version."),
    ] = None


class _Rules(Message, kw_only=True):
    misfire: Annotated[
        str, choice(Misfire), doc("How to handle fire times that are processed more than 5 seconds late.")
    ]
    # It has no effect unless `misfire` is CATCH_UP. It is accepted anyway, because callers send defaults.
    catch_up_limit: Annotated[
        Omittable[int],
        between(1, CATCH_UP_LIMIT_MAX),
        doc(f"With CATCH_UP, how many of the most recent missed times to fire. Defaults to {CATCH_UP_LIMIT_DEFAULT}."),
    ] = None
    overlap: Annotated[str, choice(Overlap), doc("How to handle a fire time while a task of the plan is unfinished.")]


class Definition(_Rules):
    schedule: PlanSchedule
    task: PlanTask  # type: ignore[valid-type]


@dataclass(frozen=True, slots=True)
class PlanDefinition:
    """A parsed definition, not yet validated. `raw` is its JSON text exactly as sent; None means omitted."""

    raw: str
    path: str
    cron: str | None
    timezone: str | None
    interval_ms: int | None
    misfire: str
    catch_up_limit: int | None
    overlap: str
    task: SubmitRequest

    def has_schedule_of(self, other: Self) -> bool:
        return (self.cron, self.timezone, self.interval_ms) == (other.cron, other.timezone, other.interval_ms)

    def timing(self) -> Timing:
        schedule: Schedule
        if self.interval_ms is None:
            schedule = Cron(self.cron or "", self.timezone or "")
        else:
            schedule = Interval(self.interval_ms)
        return Timing(
            schedule=schedule,
            misfire=Misfire(self.misfire),
            overlap=Overlap(self.overlap),
            catch_up_limit=CATCH_UP_LIMIT_DEFAULT if self.catch_up_limit is None else self.catch_up_limit,
        )


def read_definition(json_value: JsonValue) -> PlanDefinition:
    sent = read_structure(json_value, Definition)
    if set(json_value.plain["schedule"]) not in ({"cron", "timezone"}, {"interval_ms"}):
        raise InvalidArgument.field(
            child_path(json_value.path, "schedule"), "must have cron and timezone, or interval_ms"
        )
    return PlanDefinition(
        raw=json_value.raw,
        path=json_value.path,
        **structs.asdict(sent.schedule),
        misfire=sent.misfire,
        catch_up_limit=sent.catch_up_limit,
        overlap=sent.overlap,
        task=request_of(sent.task, child_path(json_value.path, "task"), json_value.plain["task"]),
    )


def stored_definition(raw: str) -> PlanDefinition:
    return read_definition(parse_document(raw))


def task_members(definition: PlanDefinition) -> dict[str, str]:
    return {
        name: json_value.raw for name, json_value in parse_document(definition.raw).members()["task"].members().items()
    }


def with_task_members(definition: PlanDefinition, changes: Mapping[str, str | None]) -> PlanDefinition:
    """A new value is JSON text, and None removes the member.

    The other members keep their text, so that the numbers in a payload keep every digit.
    """
    members = {name: json_value.raw for name, json_value in parse_document(definition.raw).members().items()}
    members["task"] = _object_text({**task_members(definition), **changes})
    return stored_definition(_object_text(members))


def with_queue_id(principal: Principal, definition: PlanDefinition) -> PlanDefinition:
    task = definition.task
    if task.queue is None:
        return definition
    queue_id = queues.id_of(principal, task.queue, field=child_path(task.path, "queue"))
    stored = with_task_members(definition, {"queue": None, "queue_id": json.dumps(queue_id)})
    return replace(definition, raw=stored.raw, task=structs.replace(task, queue=None, queue_id=queue_id))


def _object_text(members: Mapping[str, str | None]) -> str:
    return "{" + ",".join(f"{json.dumps(name)}:{raw}" for name, raw in members.items() if raw is not None) + "}"


def check_definition(definition: PlanDefinition, policy: Policy) -> None:
    rules = _Rules(misfire=definition.misfire, catch_up_limit=definition.catch_up_limit, overlap=definition.overlap)
    faults = [*_schedule_faults(definition), *value_faults(rules, definition.path)]
    # In a plan, the delay and the expiry count from the task's acceptance, so it does not matter when that is.
    accepted_at = 0
    fault = error_of(faults) or semantic_fault(definition.task, policy) or time_fault(definition.task, accepted_at)
    if fault:
        raise fault


def _schedule_faults(definition: PlanDefinition) -> Iterator[Fault]:
    # Validate the expression and the time zone separately, so that both errors are reported.
    builders: dict[str, Callable[[], Schedule]] = {
        "cron": lambda: Cron(definition.cron or "", "UTC"),
        "timezone": lambda: Cron("* * * * *", definition.timezone or ""),
    }
    if definition.interval_ms is not None:
        builders = {"interval_ms": lambda: Interval(definition.interval_ms or 0)}
    for name, build in builders.items():
        try:
            build()
        except BadSchedule as error:
            yield Fault(f"schedule.{name}", str(error)).at(definition.path)
