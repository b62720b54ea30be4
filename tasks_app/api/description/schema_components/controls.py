"""Schemas for canceling, running, signaling and reconciling tasks.

The first argument of `response_object` lists the *optional* members.
`ref(name)` refers to a schema by its name in this package.

A "Request" acts on one task, a "Selection" on many, and a "Result" answers a selection. A request's `revision` is the
one that the caller last read, and the request is refused if the task has changed since.

A *flow* is a task that only coordinates its children, such as a chain or a group. An *open step* is a step of a task
that has begun and has no recorded outcome.
"""

from collections.abc import Mapping
from typing import Final

from tasks_app.api.description.schema_components.common import COUNT, REASON
from tasks_app.shared.outbox.commands import CANCELS_MAX
from tasks_app.shared.outbox.pruning import KEYS_MAX
from tasks_app.shared.outbox.tree_cancels import SCOPES
from tasks_app.wire.json_schema import (
    BOOLEAN,
    STRING,
    Schema,
    array_of,
    described,
    nullable,
    one_of,
    ref,
    request_object,
    response_object,
)

_REFUSED: Final = described(
    array_of(ref("Id")), "Up to 500 descendants left unchanged because their queues are outside the credential's scope."
)
_REQUIRE_UNFINISHED: Final = described(BOOLEAN, "Whether to refuse the cancel if the whole tree has ended without one.")

SCHEMAS: Final[Mapping[str, Schema]] = {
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
    # A relay delivers the cancels that have waited in a project's outbox. The `scope` TASK cancels one task, and TREE
    # or TAGGED its descendants too. With `defer`, a task whose end would let others start is not canceled yet, because
    # those may be in a later request.
    "OutboxCancels": request_object(
        ["tasks"],
        tasks={
            **array_of(
                request_object(
                    ["task_id"],
                    task_id=ref("Id"),
                    reason=REASON,
                    scope=described(one_of(SCOPES), "As `:cancel`, as `:cancel-tree`, or also below an UNKNOWN task."),
                    defer=described(
                        BOOLEAN, "Whether later requests have more tasks of the same cancel. Needs `scope`."
                    ),
                    require_unfinished=_REQUIRE_UNFINISHED,
                    calls=described(array_of(ref("Id")), "Each is like `call` in `:cancel-tree`."),
                    tags=described(array_of(ref("Name")), "Each is like `tag` in `:cancel-tree`."),
                )
            ),
            "minItems": 1,
            "maxItems": CANCELS_MAX,
        },
    ),
    "OutboxKeys": request_object(["keys"], keys={**array_of(STRING), "maxItems": KEYS_MAX}),
    "ReconcileResult": response_object(
        resolved=array_of(ref("Id")),
        skipped=array_of(response_object(task_id=ref("Id"), code=STRING, message=STRING)),
        remaining=described(array_of(ref("Id")), "The tasks that this request had no time for."),
    ),
}
