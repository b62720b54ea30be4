"""JSON Schemas of the API's objects (2020-12, the dialect of OpenAPI 3.1).

Responses are written by hand (`documents.py`), and tests check them against these schemas. The schema of a request
also decides which members `Endpoint.fields` requires and allows.
"""

from collections.abc import Mapping
from typing import Final

from tasks_app import limits
from tasks_app.api.errors import STATUS
from tasks_app.domain.alerts import relaying
from tasks_app.domain.plans.definitions import TASK_MEMBERS_UNKNOWN
from tasks_app.domain.plans.plans import BlockReason
from tasks_app.domain.plans.schedule import Misfire, Overlap
from tasks_app.domain.plans.syncing import PLANS_MAX, TASKS_MAX
from tasks_app.domain.tasks import bulk_reconciliation
from tasks_app.domain.tasks.cancellation import CANCELABLE
from tasks_app.domain.tasks.incidents import Cause
from tasks_app.domain.tasks.wait_reasons import Reason
from tasks_app.models import FiringStatus
from tasks_app.shared.outbox.pruning import KEYS_MAX
from tasks_app.states import REPLAYABLE, AttemptState, EventType, RetryPriority, TaskState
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
    request_object,
    response_object,
    text,
)

_ANY: Final[Schema] = {"description": "Any JSON value. Numbers are preserved exactly."}
# Explicit, because client generators turn a bare "object" into a type without members.
_OBJECT: Final[Schema] = {"type": "object", "additionalProperties": True}
STATE: Final[Schema] = one_of(TaskState.values)
KEY: Final[Schema] = text(1, limits.REQUEST_HEADER_KEY_LENGTH_MAX, pattern="^[!-~]+$")
PRIORITY: Final[Schema] = integer(limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX)
_COUNT: Final[Schema] = {**INTEGER, "minimum": 0}
_POSITIVE: Final[Schema] = {**INTEGER, "minimum": 1}
_REASON: Final[Schema] = text(1, limits.REASON_LENGTH_MAX)
_LIMIT: Final[Schema] = nullable(integer(0, limits.QUOTA_MAX))
_START_RATE: Final[Schema] = request_object(
    ["starts", "per_ms"],
    starts=integer(1, limits.START_RATE_STARTS_MAX),
    per_ms=integer(1, limits.START_RATE_PER_MS_MAX),
)
_BACKOFF: Final[Schema] = integer(0, limits.RETRY_BACKOFF_MS_MAX)
_HORIZON: Final = limits.HORIZON_MS_MAX

_QUEUE_SETTINGS: Final[Mapping[str, Schema]] = {
    "max_unfinished": _LIMIT,
    "max_running": _LIMIT,
    "start_rate": nullable(_START_RATE),
    "key_max_running": described(_LIMIT, "The most reserved and running tasks of each fairness key."),
    "key_start_rate": described(nullable(_START_RATE), "The start rate of each fairness key."),
    "weight": integer(limits.QUEUE_WEIGHT_MIN, limits.QUEUE_WEIGHT_MAX),
    "default_priority": nullable(PRIORITY),
    "retry_priority": one_of(RetryPriority.values),
}

_KEY_SETTINGS: Final[Mapping[str, Schema]] = {
    "weight": integer(
        limits.KEY_WEIGHT_MIN, limits.KEY_WEIGHT_MAX, description="The key's share of the slots. Defaults to 1."
    ),
    "max_running": described(_LIMIT, "If null, the queue's `key_max_running` applies."),
    "start_rate": described(nullable(_START_RATE), "If null, the queue's `key_start_rate` applies."),
    "paused": BOOLEAN,
}

_TASK_REQUEST: Final[Mapping[str, Schema]] = {
    "queue_id": ref("Id"),
    "handler": ref("Name"),
    "handler_version": ref("Name"),
    "payload_version": ref("Name"),
    "payload": {"description": f"Any JSON value, at most {limits.PAYLOAD_BYTES_MAX} bytes as sent."},
    "priority": described(
        PRIORITY,
        (
            "Higher values are more urgent. The range is 0 to 9 in an AGED namespace and -9 to 9 in a STRICT "
            "one. Other values are rejected."
        ),
    ),
    "available_at": described(
        ref("Instant"), "The earliest start time, at most 3,650 days ahead. A time in the past means now."
    ),
    "delay_ms": integer(
        0,
        _HORIZON,
        description="The delay, from acceptance or `Orbit-Enqueued`. An alternative to `available_at`.",
    ),
    "expires_in_ms": integer(1, _HORIZON, description="The overall deadline, from acceptance or `Orbit-Enqueued`."),
    "attempt_timeout_ms": integer(limits.ATTEMPT_TIMEOUT_MS_MIN, limits.ATTEMPT_TIMEOUT_MS_MAX),
    "retry": ref("Retry"),
    "resource_key": ref("Name"),
    "fairness_key": described(
        ref("Name"), "The keys of a queue share its slots by weight. A child inherits its parent's key by default."
    ),
    "debounce": described(
        ref("Debounce"),
        (
            "Replaces the task with the same queue, handler and debounce key that has never started. "
            "Not allowed together with `available_at` or `delay_ms`."
        ),
    ),
    "unique_key": described(
        ref("Name"),
        (
            "While a task with the same queue, handler and unique key is unfinished, returns that task and creates "
            "none. Not allowed together with `debounce` or `parent_task_id`."
        ),
    ),
    "sensitive": described(
        BOOLEAN, "Hides the payload, and erases it once the task can no longer run or be replayed. Children inherit it."
    ),
    "parent_task_id": described(ref("Id"), "Must be sent together with `parent_fencing_token`."),
    "parent_fencing_token": STRING,
    "restore_token": described(
        {"type": "string", "pattern": "^[1-9][0-9]{15}$"},
        "The fencing token of the submitting task, if a restore has raised it. The new task may then have run before.",
    ),
}

# A plan's schedule sets the start time, and its tasks have no parent.
_PLAN_TASK: Final = {name: schema for name, schema in _TASK_REQUEST.items() if name not in TASK_MEMBERS_UNKNOWN}
_TASK_REQUIRED: Final = ["queue_id", "handler", "handler_version", "payload_version", "payload"]

_TASK_RESPONSE: Final[Mapping[str, Schema]] = {
    "task_id": ref("Id"),
    "queue_id": ref("Id"),
    "handler": ref("Name"),
    "handler_version": ref("Name"),
    "payload_version": ref("Name"),
    "payload": _ANY,
    "priority": PRIORITY,
    "state": STATE,
    "revision": ref("Revision"),
    "attempts": _COUNT,
    "max_attempts": _POSITIVE,
    "losses": _POSITIVE,
    "available_at": ref("Instant"),
    "deadline_at": ref("Instant"),
    "attempt_timeout_ms": INTEGER,
    "resource_key": ref("Name"),
    "fairness_key": ref("Name"),
    "unique_key": ref("Name"),
    "sensitive": described(BOOLEAN, "The payload is hidden, so `payload` is null."),
    "erased_at": described(ref("Instant"), "When the sensitive payload was erased."),
    "created_at": ref("Instant"),
    "updated_at": ref("Instant"),
    "finished_at": ref("Instant"),
    "result": _ANY,
    "error": ref("TaskError"),
    "cancel_requested": BOOLEAN,
    "replayed_from": ref("Id"),
    "replayed_as": ref("Id"),
    "superseded_by": described(ref("Id"), "The later task of a debounced burst that replaced this one."),
    "plan_id": ref("Id"),
    "parent_task_id": ref("Id"),
    "yields": _POSITIVE,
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
_OPTIONAL_OF_TASK: Final = (
    "priority losses deadline_at attempt_timeout_ms resource_key fairness_key finished_at result error cancel_requested"
    " replayed_from replayed_as superseded_by plan_id parent_task_id yields waiting progress contents_hidden unique_key"
    " sensitive erased_at"
).split()
_NOT_IN_SUMMARY: Final = ("payload", "waiting", "progress", "contents_hidden")
_PAYLOAD_HIDDEN: Final = described(BOOLEAN, "If the credential lacks `plans:read`, `definition.task.payload` is null.")

_WAITING: Final[Mapping[str, Schema]] = {
    "reason": one_of(reason.value for reason in Reason),
    "detail": described(
        _OBJECT,
        (
            "Details of the reason, such as the permit holder, the time when the start budget refills, or the number "
            "of tasks ahead."
        ),
    ),
}
_BATCH_STATUSES: Final = ("ACCEPTED", "REJECTED", "UNKNOWN", "NOT_ATTEMPTED")
_BATCH_ITEM: Final[Mapping[str, Schema]] = {
    "index": _COUNT,
    "status": one_of(_BATCH_STATUSES),
    "receipt": ref("Receipt"),
    "error": ref("ApiError"),
}
_BATCH_SUMMARY: Final = response_object(**{status.lower(): INTEGER for status in _BATCH_STATUSES})
_REPLAYABLE: Final = sorted(state.value for state in REPLAYABLE)
_LOG: Final = response_object(
    attempt_id=ref("Id"), attempt=_POSITIVE, text=STRING, dropped_lines=_COUNT, written_at=ref("Instant")
)
_CRON: Final = request_object(
    ["cron", "timezone"],
    cron=text(
        6,
        limits.CRON_LENGTH_MAX,
        description="A five-field cron expression or a shortcut such as @daily, evaluated in the plan's time zone.",
    ),
    timezone=text(1, 64, description="A time zone name, such as Europe/Berlin or UTC."),
)
_INTERVAL_MS: Final = integer(
    limits.PLAN_INTERVAL_MS_MIN,
    limits.PLAN_INTERVAL_MS_MAX,
    description="The interval, measured from the activation of the version.",
)

# In the order of the published document: tasks first, shared schemas last.
COMPONENTS: Final[dict[str, Schema]] = {
    "TaskRequest": request_object(_TASK_REQUIRED, **_TASK_REQUEST),
    "Task": response_object(_OPTIONAL_OF_TASK, **_TASK_RESPONSE),
    "Receipt": response_object(
        task_id=ref("Id"),
        queue_id=ref("Id"),
        revision=ref("Revision"),
        created_at=ref("Instant"),
        deduplicated=BOOLEAN,
    ),
    "Accepted": response_object(
        ["idempotency_key"],
        task=nullable(ref("Task")),
        receipt=ref("Receipt"),
        idempotency_key=described(STRING, "The key of the request. Compare it with the key that you sent."),
    ),
    "Retry": request_object(
        ["mode"],
        mode=one_of(["NEVER", "SAFE", "ON_REQUEST"]),
        max_attempts=integer(1, limits.RETRY_ATTEMPTS_MAX),
        initial_backoff_ms=_BACKOFF,
        max_backoff_ms=_BACKOFF,
        multiplier=integer(limits.RETRY_MULTIPLIER_MIN, limits.RETRY_MULTIPLIER_MAX),
    ),
    "Debounce": request_object(
        ["key", "wait_ms"],
        key=ref("Name"),
        wait_ms=integer(1, limits.DEBOUNCE_WAIT_MS_MAX, description="The delay, from acceptance or `Orbit-Enqueued`."),
        max_wait_ms=integer(
            1, _HORIZON, description="The longest delay, measured from the first task of the burst. At least `wait_ms`."
        ),
    ),
    "TaskError": response_object(
        ["details", "cause"],
        code=STRING,
        message=STRING,
        details=_ANY,
        cause=described(ref("ReportedError"), "The worker's error, if Orbit replaced it with its own."),
    ),
    "ReportedError": response_object(["details"], code=STRING, message=STRING, details=_ANY),
    "Waiting": response_object(**_WAITING),
    "TaskSummary": response_object(
        _OPTIONAL_OF_TASK,
        **{name: schema for name, schema in _TASK_RESPONSE.items() if name not in _NOT_IN_SUMMARY},
    ),
    "BatchRequest": request_object(
        ["items"],
        items={
            **array_of(request_object(["idempotency_key", "task"], idempotency_key=KEY, task=ref("TaskRequest"))),
            "minItems": limits.BATCH_ITEMS_MIN,
            "maxItems": limits.BATCH_ITEMS_MAX,
        },
    ),
    "BatchItem": response_object(["receipt", "error"], **_BATCH_ITEM, idempotency_key=KEY),
    "BatchResult": response_object(items=array_of(ref("BatchItem")), summary=_BATCH_SUMMARY),
    "ReplayRequest": request_object(
        priority=PRIORITY,
        delay_ms=integer(0, _HORIZON),
        steps=described(BOOLEAN, "Whether the new task inherits completed steps. Defaults to true."),
    ),
    "ReplaySelection": request_object(
        ["queue_id", "limit"],
        queue_id=ref("Id"),
        states={**array_of(one_of(_REPLAYABLE)), "minItems": 1, "maxItems": len(_REPLAYABLE)},
        handler=STRING,
        limit=integer(limits.REPLAY_LIMIT_MIN, limits.REPLAY_LIMIT_MAX),
        priority=PRIORITY,
    ),
    "ReplayResult": response_object(
        items=array_of(response_object(["receipt", "error"], **_BATCH_ITEM, source_task_id=ref("Id"))),
        summary=_BATCH_SUMMARY,
    ),
    "DismissRequest": request_object(["revision", "reason"], revision=ref("Revision"), reason=_REASON),
    "Step": response_object(
        ["result", "begun_at", "done_at", "decided_by"],
        name=ref("Name"),
        state=one_of(["OPEN", "DONE"]),
        result=_ANY,
        begun_at=ref("Instant"),
        done_at=ref("Instant"),
        attempt=_COUNT,
        decided_by=described(STRING, "Who confirmed that the step completed, if its worker did not report it."),
    ),
    "Attempt": response_object(
        ["finished_at", "error", "late_report"],
        attempt_id=ref("Id"),
        attempt=_POSITIVE,
        state=one_of(AttemptState.values),
        worker_name=STRING,
        started_at=ref("Instant"),
        finished_at=ref("Instant"),
        error=ref("ReportedError"),
        late_report=described(
            ref("LateReport"), "The report arrived after the attempt ended. A success can resolve UNKNOWN."
        ),
    ),
    "LateReport": response_object(
        ["result", "error"], outcome=STRING, received_at=ref("Instant"), result=_ANY, error=ref("ReportedError")
    ),
    "TaskEvent": response_object(
        cursor=STRING,
        type=one_of(EventType.values),
        task_id=ref("Id"),
        queue_id=ref("Id"),
        revision=ref("Revision"),
        state=STATE,
        created_at=ref("Instant"),
        data=_OBJECT,
    ),
    "TaskLogs": response_object(items=array_of(_LOG)),
    "Feed": response_object(items=array_of(ref("TaskEvent")), next_cursor=STRING),
    "CancelRequest": request_object(
        ["revision"],
        revision=ref("Revision"),
        reason=_REASON,
        children=described(
            BOOLEAN, "Whether to also cancel unfinished descendants. Defaults to false. Always applies to a flow."
        ),
    ),
    "Canceled": response_object(
        ["children_canceled"],
        task=ref("Task"),
        children_canceled={
            "type": "integer",
            "minimum": 0,
            "description": "Present if `children` was set or the task is a flow.",
        },
    ),
    "CancelSelection": request_object(
        queue_id=ref("Id"),
        states={**array_of(one_of(sorted(map(str, CANCELABLE)))), "minItems": 1, "maxItems": len(CANCELABLE)},
        handler=STRING,
        priority=PRIORITY,
        resource_key=STRING,
        fairness_key=ref("Name"),
        created_from={"type": "string", "format": "date-time"},
        created_to={"type": "string", "format": "date-time"},
        parent_task_id=ref("Id"),
        all=described(BOOLEAN, "Must be true if no filter is given."),
        children=described(BOOLEAN, "Whether to also cancel unfinished descendants. Always applies to a flow."),
        reason=_REASON,
        dry_run=described(BOOLEAN, "Whether to only count the tasks, in `matched`."),
        cursor=described(STRING, "The `next_cursor` of the previous response."),
    ),
    "CancelResult": response_object(
        matched=described(_COUNT, "The matching tasks that this request handled."),
        canceled=_COUNT,
        cancel_requested=described(_COUNT, "Running tasks whose workers were asked to stop."),
        skipped=described(_COUNT, "Tasks that finished, or otherwise stopped matching, before their turn."),
        refused=described(
            array_of(ref("Id")), "Tasks left unchanged because a descendant's queue is outside the credential's scope."
        ),
        children_canceled=described(_COUNT, "Descendants that were canceled or asked to stop."),
        created_to=ref("Instant"),
        next_cursor=nullable(STRING),
    ),
    "SignalRequest": request_object(
        ["name"],
        name=text(1, limits.SIGNAL_NAME_LENGTH_MAX),
        payload={
            "description": f"Any JSON value of at most {limits.SIGNAL_PAYLOAD_BYTES_MAX} bytes. Defaults to null."
        },
    ),
    "ReconcileRequest": request_object(
        ["revision", "decision", "reason"],
        revision=ref("Revision"),
        decision=one_of(["SUCCEEDED", "FAILED", "RETRY", "CONTINUE"]),
        reason=_REASON,
        result=_ANY,
        error=request_object(
            ["code", "message"],
            code=text(1, limits.ERROR_CODE_LENGTH_MAX),
            message=text(0, limits.ERROR_MESSAGE_LENGTH_MAX),
            details=_ANY,
        ),
        step=described(
            request_object(["name"], name=ref("Name"), result=_ANY),
            "The open step that completed. Required with CONTINUE and not allowed otherwise.",
        ),
    ),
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
        reason=_REASON,
    ),
    "ReconcileResult": response_object(
        resolved=array_of(ref("Id")),
        skipped=array_of(response_object(task_id=ref("Id"), code=STRING, message=STRING)),
        remaining=described(array_of(ref("Id")), "The tasks that this request had no time for."),
    ),
    "QueueRequest": request_object(["name"], name=ref("Name"), **_QUEUE_SETTINGS),
    "QueueChange": request_object(["revision"], revision=ref("Revision"), **_QUEUE_SETTINGS),
    "PauseRequest": request_object(reason=_REASON),
    "Queue": response_object(
        ["deleted_at"],
        queue_id=ref("Id"),
        name=ref("Name"),
        paused=BOOLEAN,
        pause_reason=nullable(STRING),
        **_QUEUE_SETTINGS,
        revision=ref("Revision"),
        created_at=ref("Instant"),
        updated_at=ref("Instant"),
        deleted_at=described(ref("Instant"), "Present if the queue was deleted."),
    ),
    "QueueKeyRequest": request_object(["key"], key=ref("Name"), **_KEY_SETTINGS),
    "QueueKey": response_object(
        key=ref("Name"),
        **_KEY_SETTINGS,
        ready=_COUNT,
        running=described(_COUNT, "Reserved and running tasks."),
        oldest_waiting_ms=described(nullable(_COUNT), "The longest wait of a ready task. Null if there is none."),
    ),
    "PlanDefinition": request_object(
        ["schedule", "misfire", "overlap", "task"],
        schedule={"oneOf": [_CRON, request_object(["interval_ms"], interval_ms=_INTERVAL_MS)]},
        misfire=one_of(Misfire, description="How to handle fire times that are processed more than 5 seconds late."),
        catch_up_limit=integer(
            1,
            limits.CATCH_UP_LIMIT_MAX,
            description=(
                "With CATCH_UP, how many of the most recent missed times to fire. Defaults to "
                f"{limits.CATCH_UP_LIMIT_DEFAULT}."
            ),
        ),
        overlap=one_of(Overlap, description="How to handle a fire time while a task of the plan is unfinished."),
        task=request_object(_TASK_REQUIRED, **_PLAN_TASK),
    ),
    "PlanRequest": request_object(["name", "definition"], name=ref("Name"), definition=ref("PlanDefinition")),
    "PlanName": request_object(
        ["name"],
        name=ref("Name"),
        renamed=described(BOOLEAN, "Also delete the plan if it has followed its task to another name."),
    ),
    "DeclaredTask": request_object(
        ["handler"],
        handler=ref("Name"),
        queue=described(ref("Name"), "The name or the id of the task's queue."),
        aliases=described(array_of(ref("Name")), "Former names of the task."),
    ),
    "DeclaredPlan": request_object(
        ["name", "definition"],
        name=ref("Name"),
        definition=ref("PlanDefinition"),
        aliases=described(array_of(ref("Name")), "Former names. The plan takes over their pause and fire times."),
    ),
    "PlanSyncRequest": request_object(
        ["source", "worker_id", "plans"],
        source=described(ref("Name"), "The name of the program. It must stay the same across deploys."),
        worker_id=described(ref("Id"), "A random id that the process keeps while it runs."),
        plans={**array_of(ref("DeclaredPlan")), "maxItems": PLANS_MAX, "description": "All plans of the source."},
        tasks={
            **array_of(ref("DeclaredTask")),
            "maxItems": TASKS_MAX,
            "description": "Plans without a source that are named `HANDLER:…` follow these tasks' names and queues.",
        },
        stopping=described(BOOLEAN, "True in the last request of a worker. Such a request changes no plan."),
    ),
    "PlanSync": response_object(
        in_effect=described(BOOLEAN, "False if a running worker declares a newer set, or if this one is stopping."),
        created=array_of(ref("Name")),
        updated=array_of(ref("Name")),
        removed=array_of(ref("Name")),
        conflicts=described(array_of(ref("Name")), "Names that were skipped because other plans have them."),
    ),
    "PlanVersionRequest": request_object(["definition"], definition=ref("PlanDefinition")),
    "PlanActivation": request_object(["version", "revision"], version=_POSITIVE, revision=ref("Revision")),
    "PlanNote": request_object(note=_REASON),
    "Plan": response_object(
        ["blocked", "contents_hidden", "source", "removed", "deleted_at"],
        plan_id=ref("Id"),
        source=described(ref("Name"), "The program that declares the plan in code, if any."),
        removed=described(BOOLEAN, "Present with `source`. A plan that its source has removed does not fire."),
        name=ref("Name"),
        active_version=_POSITIVE,
        versions={"type": "integer", "minimum": 1, "description": "The number of versions."},
        definition={
            "anyOf": [ref("PlanDefinition"), {"type": "object", "maxProperties": 0}],
            "description": "The definition of the active version. Empty if it can no longer be parsed.",
        },
        paused=BOOLEAN,
        note=nullable(STRING),
        revision=ref("Revision"),
        next_fire_times={
            **array_of(ref("Instant")),
            "maxItems": limits.NEXT_FIRE_TIMES_SHOWN,
            "description": "Empty while the plan is paused or removed.",
        },
        last_fired_at=nullable(ref("Instant")),
        missed=_COUNT,
        created_at=ref("Instant"),
        deleted_at=described(ref("Instant"), "Present if the plan was deleted."),
        blocked={
            **response_object(
                reason=one_of(reason.value for reason in BlockReason),
                detail=described(_OBJECT, "For UNFINISHED_TASK, the `task_id` and `state` of that task."),
            ),
            "description": (
                "Why the plan is not firing although it is not paused. An unfinished task (when `overlap` is "
                "SKIP) is reported only when you get a single plan, not in lists."
            ),
        },
        contents_hidden=_PAYLOAD_HIDDEN,
    ),
    "PlanVersion": response_object(
        ["contents_hidden"],
        version=_POSITIVE,
        definition=ref("PlanDefinition"),
        created_at=ref("Instant"),
        contents_hidden=_PAYLOAD_HIDDEN,
    ),
    "Firing": response_object(
        ["task_id", "error"],
        fire_time=ref("Instant"),
        version=_POSITIVE,
        status=one_of(FiringStatus.values),
        task_id=ref("Id"),
        error=ref("ApiError"),
    ),
    "QueueStatistics": response_object(
        counts=response_object(**dict.fromkeys(TaskState.values, INTEGER)),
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
    "DueWorkRequest": request_object(
        ["worker_name", "queue_ids", "handlers"],
        worker_name=ref("Name"),
        queue_ids={**array_of(ref("Id")), "maxItems": limits.HELLO_QUEUES_MAX},
        handlers={
            **array_of(
                request_object(["handler", "handler_version"], handler=ref("Name"), handler_version=ref("Name"))
            ),
            "maxItems": limits.HELLO_HANDLERS_MAX,
        },
        resource_keys=described(BOOLEAN, "Whether the worker takes tasks with a resource key. True by default."),
    ),
    "OutboxKeys": request_object(["keys"], keys={**array_of(STRING), "maxItems": KEYS_MAX}),
    "AlertClaim": request_object(
        kind=one_of(map(str, relaying.KINDS), default="INCIDENTS"),
        latest_at=described(ref("Instant"), "Required with `REFUSALS` only: the latest refusal in your outbox."),
    ),
    "Empty": request_object(),
    "ApiError": response_object(
        ["retry_after_ms", "details"],
        code=one_of([*STATUS, "BATCH_STOPPED"]),
        message=STRING,
        retry_after_ms=_COUNT,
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
