"""Lists the priority levels with which a child task may have been submitted before.

The SDK maps a Django priority (-100 to 100) to one of Orbit's *levels*, and the mapping depends on the namespace's
policy and the SDK's release. A parent that runs again may therefore submit the same child with another level, which
must still count as a repeat.
"""

from bisect import bisect_right
from typing import Final

from tasks_app.contract.idempotency_keys import is_call
from tasks_app.limits import AGED_PRIORITY_MIN, STRICT_PRIORITY_MIN
from tasks_app.rules.submission_request import SubmitRequest
from tasks_app.states import Policy
from tasks_app.wire.strict_json import parse_document

DJANGO_PRIORITIES: Final = range(-100, 101)
_LEVEL_STARTS: Final = (1, 2, 5, 10, 20, 30, 50, 75, 95)  # the lowest Django priority of the levels 1 to 9


def earlier_levels(child: SubmitRequest, policy: Policy) -> set[int]:
    levels: set[int] = set()
    # AGED refuses negative levels, so a parent that used one under STRICT now has to send another.
    if policy is Policy.AGED:
        levels.update(range(STRICT_PRIORITY_MIN, AGED_PRIORITY_MIN))
    priority = _django_priority(child.payload)
    # If the child's level comes from a Django priority, any other mapping of that priority may have been used before.
    # The priority 0 is not mapped, because the child then inherits its parent's level.
    if priority and child.priority in possible_levels(priority):
        levels.update(possible_levels(priority))
    return levels


def possible_levels(priority: int) -> list[int]:
    linear = round(priority * 9 / 100)  # Stored children may have a level from this mapping.
    level = bisect_right(_LEVEL_STARTS, abs(priority))
    strict = level if priority >= 0 else -level
    # AGED has no negative levels. So the default priority gets level 1, negative ones 0, and positive ones at least 2.
    # An SDK that does not know the policy does the same, except that it gives the default priority level 0.
    if priority > 0:
        aged = unknown_policy = max(level, 2)
    elif priority == 0:
        aged, unknown_policy = 1, 0
    else:
        aged = unknown_policy = 0
    return list(dict.fromkeys([max(0, linear), linear, aged, strict, unknown_policy]))


def _django_priority(payload: str) -> int | None:
    members = parse_document(payload).members() if payload.startswith("{") else {}
    if not is_call(members) or "priority" not in members:
        return None
    written = members["priority"].raw
    return next((priority for priority in DJANGO_PRIORITIES if str(priority) == written), None)
