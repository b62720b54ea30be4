"""Schemas of plans, their versions and their firings.

A *plan* is a recurring schedule. Its definition has numbered versions, of which one is active. A *firing* records what
happened at one of its fire times.

A program can declare plans in its code, and is then their *source*. Each of its workers periodically sends the whole
*set* of declared plans and tasks, and that *sync* makes the stored plans equal to the set. During a deploy, the newest
set of a running worker wins. A plan that its source no longer declares is *removed*.

The first argument of `request_object` lists the *required* members, and that of `response_object` the *optional* ones.
`ref(name)` refers to a schema by its name in this package.
"""

from collections.abc import Mapping
from typing import Final

from tasks_app import limits
from tasks_app.api.description.schema_components.common import COUNT, OBJECT, POSITIVE, REASON
from tasks_app.domain.plans import refreshing
from tasks_app.domain.plans.definitions import PlanTask
from tasks_app.domain.plans.plans import BlockReason
from tasks_app.domain.plans.schedule import Misfire, Overlap
from tasks_app.domain.plans.syncing import PLANS_MAX, TASKS_MAX
from tasks_app.models import FiringStatus
from tasks_app.wire.json_schema import (
    BOOLEAN,
    STRING,
    Schema,
    array_of,
    declared,
    described,
    integer,
    nullable,
    one_of,
    ref,
    request_object,
    response_object,
    text,
)

_PLAN_TASK: Final = declared(PlanTask)["PlanTask"]
_PAYLOAD_HIDDEN: Final = described(BOOLEAN, "If the credential lacks `plans:read`, `definition.task.payload` is null.")
_CRON: Final = request_object(
    ["cron", "timezone"],
    cron=text(
        len("@daily"),  # the shortest expression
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

SCHEMAS: Final[Mapping[str, Schema]] = {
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
        task=_PLAN_TASK,
    ),
    "PlanRequest": request_object(["name", "definition"], name=ref("Name"), definition=ref("PlanDefinition")),
    "PlanSetRequest": request_object(
        ["name", "definition"],
        name=ref("Name"),
        definition=ref("PlanDefinition"),
        own_options=described(
            array_of({"type": "string", "enum": list(refreshing.OPTIONS)}),
            "For a plan named `HANDLER:…`, the members of its task that do not follow the task's code. By default, "
            "they are those that differ from the code when a worker first sees the definition.",
        ),
    ),
    # This deletes a plan by name. A plan called `HANDLER:…` gets a new name when its task is renamed.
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
        options_digest=described(
            STRING, "Changes with the options of `tasks`. The newest worker that sends it gets `to_refresh`."
        ),
        refreshes={
            **array_of(ref("PlanRefresh")),
            "maxItems": refreshing.PLANS_MAX,
            "description": "The answers to the last response's `to_refresh`.",
        },
        stopping=described(BOOLEAN, "True in the last request of a worker. Such a request changes no plan."),
    ),
    "PlanRefresh": request_object(
        ["plan_id", "version"],
        plan_id=ref("Id"),
        version=POSITIVE,
        options=described(
            request_object(**{name: _PLAN_TASK["properties"][name] for name in refreshing.OPTIONS}),
            "What the task's code sets for the plan's payload. If it is omitted, the plan stays as it is.",
        ),
    ),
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
    "PlanVersionRequest": request_object(["definition"], definition=ref("PlanDefinition")),
    "PlanActivation": request_object(["version", "revision"], version=POSITIVE, revision=ref("Revision")),
    "PlanNote": request_object(note=REASON),  # the body of a pause or a resume
    "Plan": response_object(
        ["blocked", "contents_hidden", "source", "removed", "deleted_at"],
        plan_id=ref("Id"),
        source=described(ref("Name"), "The program that declares the plan in code, if any."),
        removed=described(BOOLEAN, "Present with `source`. A plan that its source has removed does not fire."),
        name=ref("Name"),
        active_version=POSITIVE,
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
        missed=COUNT,  # the late fire times that the misfire rule has dropped
        created_at=ref("Instant"),
        deleted_at=described(ref("Instant"), "Present if the plan was deleted."),
        blocked={
            **response_object(
                reason=one_of(reason.value for reason in BlockReason),
                detail=described(OBJECT, "For UNFINISHED_TASK, the `task_id` and `state` of that task."),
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
        version=POSITIVE,
        definition=ref("PlanDefinition"),
        created_at=ref("Instant"),
        contents_hidden=_PAYLOAD_HIDDEN,
    ),
    "Firing": response_object(
        ["task_id", "error"],
        fire_time=ref("Instant"),
        version=POSITIVE,
        status=one_of(FiringStatus.values),
        task_id=ref("Id"),
        error=ref("ApiError"),
    ),
}
