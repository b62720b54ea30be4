"""Lists the different requests that can represent the same call of a Django task.

A call's payload has an `id` only if it went through the outbox. Its priority level depends on the SDK's release and on
whether the process knew the namespace's policy. A repeated key can therefore conflict with its own first use.
`orbit_sdk.contrib.django.defining.submissions` lists the same forms for the SDK's relay.
"""

import json
from bisect import bisect_right
from collections.abc import Mapping
from typing import Final

from tasks_app.domain.tasks.submission.values import Accepted, Receipt
from tasks_app.errors import OrbitError
from tasks_app.instants import parse_rfc3339
from tasks_app.wire.strict_json import parse_document

_PAYLOAD_MEMBERS: Final = {"id", "args", "kwargs", "priority"}
_DJANGO_PRIORITIES: Final = range(-100, 101)
_LEVEL_STARTS: Final = (1, 2, 5, 10, 20, 30, 50, 75, 95)  # the lowest Django priority of the levels 1 to 9


def equivalent_forms(request: str) -> list[str]:
    """Return the outbox requests that mean the same call as `request`. Empty if it is not a Django task."""
    nodes = parse_document(request).members()
    if not nodes["payload"].raw.startswith("{"):
        return []
    payload = {name: node.raw for name, node in nodes["payload"].members().items()}
    is_call = payload.keys() - {"typed"} == _PAYLOAD_MEMBERS
    if not is_call or (priority := json.loads(payload["priority"])) not in _DJANGO_PRIORITIES:
        return []
    members = {name: node.raw for name, node in nodes.items()}
    without_id = {name: raw for name, raw in payload.items() if name != "id"}
    return [
        _object({**members, "payload": _object(shape), "priority": str(level)})
        for shape in (without_id, payload)
        for level in possible_levels(priority)
    ]


def same_call_of(conflict: OrbitError) -> Accepted | None:
    """Return the task that holds the key, if it differs only in options, which a deploy can change."""
    for detail in conflict.details:
        if "different_options" in detail:
            created_at = parse_rfc3339(detail["created_at"])
            return Accepted(Receipt(detail["task_id"], detail["queue_id"], created_at, deduplicated=True), task=None)
    return None


def possible_levels(priority: int) -> list[int]:
    """Return every level that the SDK can have chosen for a Django priority. See the SDK's `priorities.py`."""
    linear = round(priority * 9 / 100)  # the mapping of earlier releases
    level = bisect_right(_LEVEL_STARTS, abs(priority))
    strict = level if priority >= 0 else -level
    unknown_policy = max(level, 2) if priority > 0 else 0
    aged = 1 if priority == 0 else unknown_policy
    return list(dict.fromkeys([max(0, linear), linear, aged, strict, unknown_policy]))


def _object(members: Mapping[str, str]) -> str:
    return "{" + ",".join(f"{json.dumps(name)}:{raw}" for name, raw in members.items()) + "}"
