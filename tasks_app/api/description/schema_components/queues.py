"""The schema of a queue's statistics.

The first argument of `response_object` lists the *optional* members.
`ref(name)` refers to a schema by its name in this package.
"""

from collections.abc import Mapping
from typing import Final

from tasks_app.api.description.schema_components.tasks import WAITING
from tasks_app.states import FINAL_STATES, TaskState
from tasks_app.wire.json_schema import (
    INTEGER,
    Schema,
    array_of,
    described,
    nullable,
    ref,
    response_object,
)

SCHEMAS: Final[Mapping[str, Schema]] = {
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
