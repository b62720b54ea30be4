"""Schemas of queues, their fairness keys and their statistics.

The first argument of `request_object` lists the *required* members, and that of `response_object` the *optional* ones.
`ref(name)` refers to a schema by its name in this package.
"""

from collections.abc import Mapping
from typing import Final

from tasks_app import limits
from tasks_app.api.description.schema_components.common import COUNT, PRIORITY
from tasks_app.api.description.schema_components.tasks import WAITING
from tasks_app.states import FINAL_STATES, RetryPriority, TaskState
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

_LIMIT: Final[Schema] = nullable(integer(0, limits.QUOTA_MAX))
_HELD_UNTIL: Final = described(ref("Instant"), "Present while a snoozed task keeps the others from starting.")

_QUEUE_SETTINGS: Final[Mapping[str, Schema]] = {
    "max_unfinished": _LIMIT,
    "max_running": _LIMIT,
    "start_rate": nullable(ref("StartRate")),
    "key_max_running": described(_LIMIT, "The most reserved and running tasks of each fairness key."),
    "key_start_rate": described(nullable(ref("StartRate")), "The start rate of each fairness key."),
    "weight": integer(limits.QUEUE_WEIGHT_MIN, limits.QUEUE_WEIGHT_MAX),
    "default_priority": nullable(PRIORITY),
    "retry_priority": one_of(RetryPriority.values),  # whether each retry lowers the task's priority
}

_KEY_SETTINGS: Final[Mapping[str, Schema]] = {
    "weight": integer(
        limits.KEY_WEIGHT_MIN, limits.KEY_WEIGHT_MAX, description="The key's share of the slots. Defaults to 1."
    ),
    "max_running": described(_LIMIT, "If null, the queue's `key_max_running` applies."),
    "start_rate": described(nullable(ref("StartRate")), "If null, the queue's `key_start_rate` applies."),
    "paused": BOOLEAN,
}

SCHEMAS: Final[Mapping[str, Schema]] = {
    "Queue": response_object(
        ["deleted_at", "held_until"],
        queue_id=ref("Id"),
        name=ref("Name"),
        paused=BOOLEAN,
        pause_reason=nullable(STRING),
        **_QUEUE_SETTINGS,
        revision=ref("Revision"),
        created_at=ref("Instant"),
        updated_at=ref("Instant"),
        deleted_at=described(ref("Instant"), "Present if the queue was deleted."),
        held_until=_HELD_UNTIL,
    ),
    "QueueKey": response_object(
        ["held_until"],
        key=ref("Name"),
        **_KEY_SETTINGS,
        ready=COUNT,
        running=described(COUNT, "Reserved and running tasks."),
        oldest_waiting_ms=described(nullable(COUNT), "The longest wait of a ready task. Null if there is none."),
        held_until=_HELD_UNTIL,
    ),
}

# This is apart from `SCHEMAS` only because the published document lists it later, after the plans.
STATISTICS: Final[Mapping[str, Schema]] = {
    "QueueStatistics": response_object(
        counts=described(
            response_object(sorted(FINAL_STATES), **dict.fromkeys(TaskState.values, INTEGER)),
            "A state is missing only if the request's `state` leaves it out.",
        ),
        backing_off=described(INTEGER, "The number of SCHEDULED tasks that are waiting for a retry."),
        # The backlog is the due tasks that have not been claimed.
        backlog_by_priority={"type": "object", "additionalProperties": INTEGER},
        oldest_waiting_ms_by_priority={"type": "object", "additionalProperties": INTEGER},
        starving_priorities=described(
            array_of(INTEGER),
            "Priorities with a task that has waited longer than the node's starvation alert threshold. Tasks whose "
            "fairness key is paused or at a limit do not count.",
        ),
        running=INTEGER,
        reserved=INTEGER,
        # How many starts the queue's start rate allows now, and when it allows the next. Null without a start rate.
        start_budget=nullable(response_object(left=INTEGER, next_at=ref("Instant"))),
        head_waiting=nullable(
            described(response_object(task_id=ref("Id"), **WAITING), "Why the first due task has not been claimed.")
        ),
    ),
}
