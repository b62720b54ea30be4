"""Schemas of tasks, batches, replays and a task's history.

A *replay* is a new task that repeats one that has failed, expired or been canceled. A *receipt* confirms that a
submitted task is committed. The header `Orbit-Enqueued` says when a batch's tasks entered an outbox, so that their
delays count from then. A namespace's priority policy is STRICT, where the highest priority always runs first, or AGED,
where priority only gives a head start.

The first argument of `response_object` lists the *optional* members.
`ref(name)` refers to a schema by its name in this package.
"""

from collections.abc import Mapping
from typing import Final

from tasks_app.api.description.schema_components.common import (
    ANY,
    COUNT,
    KEY,
    OBJECT,
)
from tasks_app.domain.tasks.queries.wait_reasons import Reason
from tasks_app.wire.json_schema import (
    INTEGER,
    STRING,
    Schema,
    array_of,
    described,
    nullable,
    one_of,
    ref,
    response_object,
)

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

SCHEMAS: Final[Mapping[str, Schema]] = {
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
}
