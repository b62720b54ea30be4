"""JSON Schemas of the API's stored JSON and results (2020-12, the dialect of OpenAPI 3.1).

The schemas of objects and request bodies are derived from their declarations instead. The field types that those
declarations share, such as `Timestamp`, are at the end of this module.
"""

from collections.abc import Mapping
from typing import Annotated, Final

from msgspec import Meta

from tasks_app import limits
from tasks_app.api.responses.envelope import STATUS
from tasks_app.api.responses.shapes import SHAPES
from tasks_app.contract.declarations import Fault, Message, length, printable, rule
from tasks_app.domain.plans.definitions import Definition
from tasks_app.domain.plans.plans import BlockReason
from tasks_app.domain.queries import wait_reasons
from tasks_app.instants import parse_rfc3339
from tasks_app.states import FINAL_STATES, TaskState
from tasks_app.wire.json_schema import (
    BOOLEAN,
    INTEGER,
    STRING,
    Schema,
    array_of,
    declared,
    described,
    integer,
    nullable,
    one_of,
    ref,
    response_object,
    text,
)

ANY: Final[Schema] = {"description": "Any JSON value. Numbers are preserved exactly."}
# Explicit, because client generators turn a bare "object" into a type without members.
OBJECT: Final[Schema] = {"type": "object", "additionalProperties": True}
KEY: Final[Schema] = text(1, limits.REQUEST_HEADER_KEY_LENGTH_MAX, pattern="^[!-~]+$")
COUNT: Final[Schema] = {**INTEGER, "minimum": 0}
POSITIVE: Final[Schema] = {**INTEGER, "minimum": 1}

_WAITING: Final[Mapping[str, Schema]] = {
    "reason": one_of(reason.value for reason in wait_reasons.Reason),
    "detail": described(
        OBJECT,
        (
            "Details of the reason, such as the permit holder, the time when the start budget refills, or the number "
            "of tasks ahead."
        ),
    ),
}
_BATCH_STATUSES: Final = ("ACCEPTED", "REJECTED", "UNKNOWN", "NOT_ATTEMPTED")
_BATCH_ITEM: Final[Mapping[str, Schema]] = {
    "index": COUNT,
    "status": one_of(_BATCH_STATUSES),
    "receipt": ref("Receipt"),
    "error": ref("ApiError"),
}
_BATCH_SUMMARY: Final = response_object(**{status.lower(): INTEGER for status in _BATCH_STATUSES})
_REFUSED: Final = described(
    array_of(ref("Id")), "Up to 500 descendants left unchanged because their queues are outside the credential's scope."
)
_DEFINITION: Final = declared(Definition)

_RESULT_SCHEMAS: Final[Mapping[str, Schema]] = {
    "Accepted": response_object(
        ["idempotency_key"],
        task=nullable(ref("Task")),
        receipt=ref("Receipt"),
        idempotency_key=described(STRING, "The key of the request. Compare it with the key that you sent."),
    ),
    "TaskError": response_object(
        ["details", "cause"],
        code=STRING,
        message=STRING,
        details=ANY,
        cause=described(ref("ReportedError"), "The worker's error, if Orbit replaced it with its own."),
    ),
    "ReportedError": response_object(["details"], code=STRING, message=STRING, details=ANY),
    "Waiting": response_object(**_WAITING),
    "BatchItem": response_object(["receipt", "error"], **_BATCH_ITEM, idempotency_key=KEY),
    "BatchResult": response_object(items=array_of(ref("BatchItem")), summary=_BATCH_SUMMARY),
    "ReplayResult": response_object(
        items=array_of(response_object(["receipt", "error"], **_BATCH_ITEM, source_task_id=ref("Id"))),
        summary=_BATCH_SUMMARY,
    ),
    "TaskLogs": response_object(items=array_of(ref("AttemptLog"))),
    "Feed": response_object(
        ["read_at"],
        items=array_of(ref("TaskEvent")),
        next_cursor=STRING,
        read_at=described(ref("Instant"), "The server's time. It is present if `after` is `now`."),
    ),
    "Canceled": response_object(
        ["children_canceled", "refused"],
        task=ref("Task"),
        refused=_REFUSED,
        children_canceled={
            "type": "integer",
            "minimum": 0,
            "description": "Present if the cancel covers descendants.",
        },
    ),
    # A cancel can cause `on_failure` and `on_settled` tasks. Repeating the cancel spares them, and they are `skipped`.
    "CancelResult": response_object(
        matched=described(COUNT, "The matching tasks that this request handled."),
        canceled=COUNT,
        cancel_requested=described(COUNT, "Running tasks whose workers were asked to stop, and UNKNOWN ones."),
        skipped=described(COUNT, "Tasks that stopped matching before their turn, or that were spared."),
        refused=_REFUSED,
        children_canceled=described(COUNT, "Descendants that were canceled or asked to stop."),
        created_to=ref("Instant"),
        next_cursor=nullable(STRING),
    ),
    "RunNowResult": response_object(
        matched=described(COUNT, "The matching tasks that this request handled."),
        made_due=described(COUNT, "The other matches started or ended before their turn."),
        as_of=ref("Instant"),
        next_cursor=nullable(STRING),
    ),
    "ReconcileResult": response_object(
        resolved=array_of(ref("Id")),
        skipped=array_of(response_object(task_id=ref("Id"), code=STRING, message=STRING)),
        remaining=described(array_of(ref("Id")), "The tasks that this request had no time for."),
    ),
    "QueueStatistics": response_object(
        counts=described(
            response_object(sorted(FINAL_STATES), **dict.fromkeys(TaskState.values, INTEGER)),
            "A state is missing only if the request's `state` leaves it out.",
        ),
        backing_off=described(INTEGER, "The number of SCHEDULED tasks that are waiting for a retry."),
        backlog_by_priority={"type": "object", "additionalProperties": INTEGER},
        oldest_waiting_ms_by_priority={"type": "object", "additionalProperties": INTEGER},
        starving_priorities=described(
            array_of(INTEGER),
            "Priorities with a task that has waited longer than the node's starvation alert threshold. Tasks whose "
            "fairness key is paused or at a limit do not count.",
        ),
        running=INTEGER,
        reserved=INTEGER,
        start_budget=nullable(response_object(left=INTEGER, next_at=ref("Instant"))),
        head_waiting=nullable(
            described(response_object(task_id=ref("Id"), **_WAITING), "Why the first due task has not been claimed.")
        ),
    ),
    "PlanDefinition": _DEFINITION.pop("Definition"),
    **_DEFINITION,
    "PlanSync": response_object(
        ["to_refresh"],
        to_refresh=described(
            array_of(response_object(plan_id=ref("Id"), name=ref("Name"), version=POSITIVE, task=OBJECT)),
            "Plans of `tasks` that were set at run time. Send their options in the next request's `refreshes`.",
        ),
        in_effect=described(BOOLEAN, "False if a running worker declares a newer set, or if this one is stopping."),
        created=array_of(ref("Name")),
        updated=array_of(ref("Name")),
        removed=array_of(ref("Name")),
        conflicts=described(array_of(ref("Name")), "Names that were skipped because other plans have them."),
    ),
    "PlanBlocked": described(
        response_object(
            reason=one_of(reason.value for reason in BlockReason),
            detail=described(OBJECT, "For UNFINISHED_TASK, the `task_id` and `state` of that task."),
        ),
        "Why the plan is not firing although it is not paused. An unfinished task (when `overlap` is SKIP) is reported "
        "only when you get a single plan, not in lists.",
    ),
}


_COMMON_SCHEMAS: Final[Mapping[str, Schema]] = {
    "ApiError": response_object(
        ["retry_after_ms", "details"],
        # BATCH_STOPPED has no HTTP status, because only a batch's item has it.
        code=one_of([*STATUS, "BATCH_STOPPED"]),
        message=STRING,
        retry_after_ms=COUNT,
        details=array_of(response_object(field=STRING, reason=STRING)),
    ),
    "Failure": response_object(request_id=ref("Id"), error=ref("ApiError")),
    "Name": text(
        1,
        limits.NAME_LENGTH_MAX,
        description="Letters, marks, numbers, punctuation, symbols and interior spaces, compared byte for byte.",
    ),
    "Id": {"type": "string", "pattern": "^[0-9a-f]{32}$", "description": "32 lower-case hex digits."},
    "Instant": {
        "type": "string",
        "format": "date-time",
        "description": "An RFC 3339 timestamp with at most 6 fractional digits. Responses use UTC.",
    },
    "Revision": {"type": "string", "pattern": "^[1-9][0-9]{0,18}$", "description": "A decimal number as a string."},
}

COMPONENTS: Final[dict[str, Schema]] = {**declared(*SHAPES), **_RESULT_SCHEMAS, **_COMMON_SCHEMAS}
STATE: Final[Schema] = one_of(TaskState.values)
PRIORITY: Final[Schema] = integer(limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX)


def _timestamp_fault(text: str) -> Fault | None:
    try:
        parse_rfc3339(text)
    except ValueError as error:
        return Fault("", str(error))
    return None


def instant_of(timestamp: str | None) -> int | None:
    return None if timestamp is None else parse_rfc3339(timestamp)


Timestamp = Annotated[str, rule(_timestamp_fault, format="date-time")]
Reason = Annotated[str, length(1, limits.REASON_LENGTH_MAX)]
Filter = Annotated[str, printable(2048)]  # a name to look for; one that is too long to exist matches nothing
PolicyPriority = Annotated[int, Meta(extra_json_schema=PRIORITY)]  # The domain checks the range of the policy.


class Empty(Message):
    pass
