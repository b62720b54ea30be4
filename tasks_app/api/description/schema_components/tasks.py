"""Schemas of tasks, batches, replays and a task's history.

A *replay* is a new task that repeats one that has failed, expired or been canceled. A *receipt* confirms that a
submitted task is committed. The header `Orbit-Enqueued` says when a batch's tasks entered an outbox, so that their
delays count from then. A namespace's priority policy is STRICT, where the highest priority always runs first, or AGED,
where priority only gives a head start.

The first argument of `request_object` lists the *required* members, and that of `response_object` the *optional* ones.
`ref(name)` refers to a schema by its name in this package.
"""

from collections.abc import Mapping
from typing import Final

from tasks_app import limits
from tasks_app.api.description.schema_components.common import (
    ANY,
    COUNT,
    KEY,
    OBJECT,
    POSITIVE,
    PRIORITY,
    STATE,
)
from tasks_app.domain.tasks.queries.wait_reasons import Reason
from tasks_app.shared.task_fields import CONTINUE, HALT
from tasks_app.states import REPLAYABLE, AttemptState, EventType
from tasks_app.wire.json_schema import (
    BOOLEAN,
    INTEGER,
    STRING,
    Schema,
    array_of,
    described,
    integer,
    nullable,
    one_of,
    ref,
    response_object,
)

_HORIZON: Final = limits.HORIZON_MS_MAX  # how far ahead a task may be due or expire

_TASK_RESPONSE: Final[Mapping[str, Schema]] = {
    "task_id": ref("Id"),
    "queue_id": ref("Id"),
    "handler": ref("Name"),
    "handler_version": ref("Name"),
    "payload_version": ref("Name"),
    "payload": ANY,
    "priority": PRIORITY,
    "state": STATE,
    "revision": ref("Revision"),
    "attempts": COUNT,
    "max_attempts": POSITIVE,
    "losses": POSITIVE,  # the number of attempts whose lease expired
    "available_at": ref("Instant"),
    "deadline_at": ref("Instant"),
    "attempt_timeout_ms": INTEGER,
    "resource_key": ref("Name"),
    "fairness_key": ref("Name"),
    "unique_key": ref("Name"),
    "sequence_key": ref("Name"),
    "sequence_on_failure": described(one_of([HALT, CONTINUE]), "Omitted if it is `halt`."),
    "tags": described(array_of(ref("Name")), "Includes the inherited tags. Omitted if there are none."),
    "sensitive": described(BOOLEAN, "The payload is hidden, so `payload` is null."),
    "erased_at": described(ref("Instant"), "When the sensitive payload was erased."),
    "created_at": ref("Instant"),
    "updated_at": ref("Instant"),
    "finished_at": ref("Instant"),
    "result": ANY,
    "error": ref("TaskError"),
    "cancel_requested": BOOLEAN,
    "replayed_from": ref("Id"),
    "replayed_as": ref("Id"),
    "superseded_by": described(ref("Id"), "The later task of a debounced burst that replaced this one."),
    "restore_token": described(
        STRING, "Set if work that follows the task's ending may have run before a restore. Submit that work with it."
    ),
    "plan_id": ref("Id"),
    "parent_task_id": ref("Id"),
    "yields": POSITIVE,  # how often the task has given up a reservation for a more urgent one
    "retry": ref("Retry"),
    "waiting": ref("Waiting"),
    "progress": described(
        response_object(["message"], percent=integer(0, 100), message=STRING),
        "The last progress that an attempt reported. Only `GET /v1/tasks/{task_id}` returns it.",
    ),
    "contents_hidden": described(
        BOOLEAN, "If the credential lacks `tasks:read`, `payload` is null, and `result` and `error` are omitted."
    ),
}
# The members of `_TASK_RESPONSE` that a response may omit.
_OPTIONAL_OF_TASK: Final = (
    "priority losses deadline_at attempt_timeout_ms resource_key fairness_key finished_at result error cancel_requested"
    " replayed_from replayed_as superseded_by plan_id parent_task_id yields waiting progress contents_hidden unique_key"
    " sensitive erased_at tags sequence_key sequence_on_failure restore_token"
).split()
_NOT_IN_SUMMARY: Final = ("payload", "waiting", "progress", "contents_hidden")

# The members that explain why a task has not started. The statistics of a queue use them too.
WAITING: Final[Mapping[str, Schema]] = {
    "reason": one_of(reason.value for reason in Reason),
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
_REPLAYABLE: Final = sorted(state.value for state in REPLAYABLE)
_LOG: Final = response_object(
    attempt_id=ref("Id"), attempt=POSITIVE, text=STRING, dropped_lines=COUNT, written_at=ref("Instant")
)

SCHEMAS: Final[Mapping[str, Schema]] = {
    "Task": response_object(_OPTIONAL_OF_TASK, **_TASK_RESPONSE),
    "Receipt": response_object(
        task_id=ref("Id"),
        queue_id=ref("Id"),
        revision=ref("Revision"),
        created_at=ref("Instant"),
        deduplicated=BOOLEAN,  # True if the task existed already, so that the request created none.
    ),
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
    "Waiting": response_object(**WAITING),
    "TaskSummary": response_object(
        _OPTIONAL_OF_TASK,
        **{name: schema for name, schema in _TASK_RESPONSE.items() if name not in _NOT_IN_SUMMARY},
    ),
    "BatchItem": response_object(["receipt", "error"], **_BATCH_ITEM, idempotency_key=KEY),
    "BatchResult": response_object(items=array_of(ref("BatchItem")), summary=_BATCH_SUMMARY),
    "ReplayResult": response_object(
        items=array_of(response_object(["receipt", "error"], **_BATCH_ITEM, source_task_id=ref("Id"))),
        summary=_BATCH_SUMMARY,
    ),
    # A step is a part of a task whose result is recorded. It is OPEN if it has begun and has no outcome yet.
    "Step": response_object(
        ["result", "begun_at", "done_at", "decided_by"],
        name=ref("Name"),
        state=one_of(["OPEN", "DONE"]),
        result=ANY,
        begun_at=ref("Instant"),
        done_at=ref("Instant"),
        attempt=COUNT,
        decided_by=described(STRING, "Who confirmed that the step completed, if its worker did not report it."),
    ),
    "Attempt": response_object(
        ["finished_at", "error", "late_report", "still_running", "snoozed_until"],
        attempt_id=ref("Id"),
        attempt=POSITIVE,
        state=one_of(AttemptState.values),
        worker_name=STRING,
        started_at=ref("Instant"),
        finished_at=ref("Instant"),
        error=ref("ReportedError"),
        snoozed_until=described(ref("Instant"), "Present if the attempt ended in a snooze."),
        still_running=described({"const": True}, "Its lease has expired, but its worker still reports it as running."),
        late_report=described(
            ref("LateReport"), "The report arrived after the attempt ended. A success can resolve UNKNOWN."
        ),
    ),
    "LateReport": response_object(
        ["result", "error"], outcome=STRING, received_at=ref("Instant"), result=ANY, error=ref("ReportedError")
    ),
    "TaskEvent": response_object(
        cursor=STRING,
        type=one_of(EventType.values),
        task_id=ref("Id"),
        queue_id=ref("Id"),
        revision=ref("Revision"),
        state=STATE,
        created_at=ref("Instant"),
        data=OBJECT,
    ),
    "TaskLogs": response_object(items=array_of(_LOG)),
    "Feed": response_object(
        ["read_at"],
        items=array_of(ref("TaskEvent")),
        next_cursor=STRING,
        read_at=described(ref("Instant"), "The server's time. It is present if `after` is `now`."),
    ),
}
