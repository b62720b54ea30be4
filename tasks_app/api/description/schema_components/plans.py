"""Schemas of plans, their versions and their firings.

A *plan* is a recurring schedule. Its definition has numbered versions, of which one is active. A *firing* records what
happened at one of its fire times.

A program can declare plans in its code, and is then their *source*. Each of its workers periodically sends the whole
*set* of declared plans and tasks, and that *sync* makes the stored plans equal to the set. During a deploy, the newest
set of a running worker wins. A plan that its source no longer declares is *removed*.

The first argument of `response_object` lists the *optional* members.
`ref(name)` refers to a schema by its name in this package.
"""

from collections.abc import Mapping
from typing import Final

from tasks_app.api.description.schema_components.common import OBJECT, POSITIVE
from tasks_app.domain.plans.definitions import Definition
from tasks_app.domain.plans.plans import BlockReason
from tasks_app.wire.json_schema import (
    BOOLEAN,
    Schema,
    array_of,
    declared,
    described,
    one_of,
    ref,
    response_object,
)

_DEFINITION: Final = declared(Definition)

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
    "PlanBlocked": described(
        response_object(
            reason=one_of(reason.value for reason in BlockReason),
            detail=described(OBJECT, "For UNFINISHED_TASK, the `task_id` and `state` of that task."),
        ),
        "Why the plan is not firing although it is not paused. An unfinished task (when `overlap` is SKIP) is reported "
        "only when you get a single plan, not in lists.",
    ),
}
