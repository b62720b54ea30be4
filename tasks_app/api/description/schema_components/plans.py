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
from tasks_app.api.description.schema_components.common import COUNT, OBJECT, POSITIVE
from tasks_app.domain.plans.definitions import Definition
from tasks_app.domain.plans.plans import BlockReason
from tasks_app.models import FiringStatus
from tasks_app.wire.json_schema import (
    BOOLEAN,
    STRING,
    Schema,
    array_of,
    declared,
    described,
    nullable,
    one_of,
    ref,
    response_object,
)

_DEFINITION: Final = declared(Definition)
_PAYLOAD_HIDDEN: Final = described(BOOLEAN, "If the credential lacks `plans:read`, `definition.task.payload` is null.")

SCHEMAS: Final[Mapping[str, Schema]] = {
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
