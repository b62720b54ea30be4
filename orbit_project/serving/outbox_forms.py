"""Lists the forms in which earlier releases of the SDK submitted the call of a Django task.

They had no `id` in the payload, or another priority level, so a key that is repeated after an upgrade conflicts with
its own first use. `orbit_sdk.contrib.django.submissions` does the same for the project's own relay.
"""

import json
from collections.abc import Mapping
from typing import Final

from tasks_app.wire.strict_json import parse_document

_PAYLOAD_MEMBERS: Final = {"id", "args", "kwargs", "priority"}
_DJANGO_PRIORITIES: Final = range(-100, 101)


def earlier_forms(request: str) -> list[str]:
    """Outbox requests that mean the same call as `request`. Empty if it is not that of a Django task."""
    nodes = parse_document(request).members()
    if not nodes["payload"].raw.startswith("{"):
        return []
    payload = {name: node.raw for name, node in nodes["payload"].members().items()}
    if payload.keys() != _PAYLOAD_MEMBERS or (priority := json.loads(payload["priority"])) not in _DJANGO_PRIORITIES:
        return []
    members = {name: node.raw for name, node in nodes.items()}
    without_id = {name: raw for name, raw in payload.items() if name != "id"}
    level = round(priority * 9 / 100)
    return [
        _object({**members, "payload": _object(shape), "priority": str(candidate)})
        for shape in (without_id, payload)
        for candidate in dict.fromkeys((max(0, level), level))  # in an AGED and in a STRICT namespace
    ]


def _object(members: Mapping[str, str]) -> str:
    return "{" + ",".join(f"{json.dumps(name)}:{raw}" for name, raw in members.items()) + "}"
