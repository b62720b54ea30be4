"""Schemas for canceling, running, signaling and reconciling tasks.

The first argument of `request_object` lists the *required* members, and that of `response_object` the *optional* ones.
`ref(name)` refers to a schema by its name in this package.

A "Request" acts on one task, a "Selection" on many, and a "Result" answers a selection. A request's `revision` is the
one that the caller last read, and the request is refused if the task has changed since.

A *flow* is a task that only coordinates its children, such as a chain or a group. An *open step* is a step of a task
that has begun and has no recorded outcome.
"""

from collections.abc import Mapping
from typing import Final

from tasks_app import limits
from tasks_app.api.description.schema_components.common import ANY, COUNT, PRIORITY, REASON
from tasks_app.domain.tasks.cancels.cancellation import CANCELABLE
from tasks_app.domain.tasks.unknown import bulk_reconciliation
from tasks_app.domain.tasks.unknown.incidents import Cause
from tasks_app.shared.outbox.commands import CANCELS_MAX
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
    text,
)

_REFUSED: Final = described(
    array_of(ref("Id")), "Up to 500 descendants left unchanged because their queues are outside the credential's scope."
)
_REQUIRE_UNFINISHED: Final = described(BOOLEAN, "Whether to refuse the cancel if the whole tree has ended without one.")

SCHEMAS: Final[Mapping[str, Schema]] = {
    "CancelRequest": request_object(
        ["revision"],
        revision=ref("Revision"),
        reason=REASON,
        children=described(
            BOOLEAN, "Whether to also cancel unfinished descendants. Defaults to false. Always applies to a flow."
        ),
    ),
    "CancelTreeRequest": request_object(
        reason=REASON,
        revision=described(ref("Revision"), "If it is given, the task must have it, and must not have ended."),
        require_unfinished=_REQUIRE_UNFINISHED,
        call=described(ref("Id"), "The reference of a call that joined the task, if only that call is canceled."),
        tag=described(ref("Name"), "Spares a debounced or unique task that a call without this tag wants."),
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
    "CancelSelection": request_object(
        queue=ref("Name"),
        queue_id=ref("Id"),
        states={**array_of(one_of(sorted(map(str, CANCELABLE)))), "minItems": 1, "maxItems": len(CANCELABLE)},
        handler=STRING,
        priority=PRIORITY,
        resource_key=STRING,
        fairness_key=ref("Name"),
        tag=ref("Name"),
        created_from={"type": "string", "format": "date-time"},
        created_to={"type": "string", "format": "date-time"},
        parent_task_id=ref("Id"),
        all=described(BOOLEAN, "Must be true if no filter is given."),
        children=described(BOOLEAN, "Whether to also cancel unfinished descendants. Always applies to a flow."),
        tree=described(
            BOOLEAN, "Like `children`, but also covers their replays and children that are submitted later."
        ),
        reason=REASON,
        dry_run=described(BOOLEAN, "Whether to only count the tasks, in `matched`."),
        cursor=described(STRING, "The `next_cursor` of the previous response."),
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
    # "Run now" makes a delayed or retrying task due at once.
    "RunNowRequest": request_object(["revision"], revision=ref("Revision"), reason=REASON),
    "RunNowSelection": request_object(
        queue=ref("Name"),
        queue_id=ref("Id"),
        handler=STRING,
        fairness_key=ref("Name"),
        tag=ref("Name"),
        error_code=described(STRING, "The code of the task's last error."),
        delayed=described(BOOLEAN, "Whether to include tasks that wait for their first attempt."),
        as_of=described({"type": "string", "format": "date-time"}, "Excludes tasks that were submitted or ran later."),
        reason=REASON,
        dry_run=described(BOOLEAN, "Whether to only count the tasks, in `matched`."),
        cursor=described(STRING, "The `next_cursor` of the previous response."),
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
    "SignalRequest": request_object(
        ["name"],
        name=text(1, limits.SIGNAL_NAME_LENGTH_MAX),
        payload={
            "description": f"Any JSON value of at most {limits.SIGNAL_PAYLOAD_BYTES_MAX} bytes. Defaults to null."
        },
    ),
    # This decides the outcome of an UNKNOWN task. RETRY runs the task again. CONTINUE records its open step as
    # completed, and lets the task go on from there.
    "ReconcileRequest": request_object(
        ["revision", "decision", "reason"],
        revision=ref("Revision"),
        decision=one_of(["SUCCEEDED", "FAILED", "RETRY", "CONTINUE"]),
        reason=REASON,
        result=ANY,
        error=request_object(
            ["code", "message"],
            code=text(1, limits.ERROR_CODE_LENGTH_MAX),
            message=text(0, limits.ERROR_MESSAGE_LENGTH_MAX),
            details=ANY,
        ),
        step=described(
            request_object(["name"], name=ref("Name"), result=ANY),
            "The open step that completed. Required with CONTINUE and not allowed otherwise.",
        ),
    ),
    # An *incident* is a group of UNKNOWN tasks with one `cause`, such as the loss of a worker.
    "UnknownTask": response_object(
        task_id=ref("Id"),
        revision=ref("Revision"),
        queue_id=ref("Id"),
        handler=STRING,
        incident_id=ref("Id"),
        cause=one_of([cause.value for cause in Cause]),
        worker_name=nullable(STRING),
        since=ref("Instant"),
        has_open_step=BOOLEAN,
        needs_operator=described(BOOLEAN, "False while Orbit is still finding out the outcome itself."),
    ),
    "ReconcileSelection": request_object(
        ["tasks", "decision", "reason"],
        tasks={
            **array_of(request_object(["task_id", "revision"], task_id=ref("Id"), revision=ref("Revision"))),
            "minItems": 1,
            "maxItems": bulk_reconciliation.REQUEST_TASKS_MAX,
        },
        decision=one_of([decision.value for decision in bulk_reconciliation.DECISIONS]),
        reason=REASON,
    ),
    "ReconcileResult": response_object(
        resolved=array_of(ref("Id")),
        skipped=array_of(response_object(task_id=ref("Id"), code=STRING, message=STRING)),
        remaining=described(array_of(ref("Id")), "The tasks that this request had no time for."),
    ),
}
