"""Lists the different requests, or *forms*, that can represent the same call of a Django task.

The payload has an `id` only if the call went through the outbox. Its priority *level* depends on the SDK's release, and
on whether the sending process knew the namespace's policy. So after an idempotency conflict, the relay tries each form
that the first request may have had.

`orbit_sdk.contrib.django.defining.submissions` lists the same forms for the SDK's relay.
"""

import json
from collections.abc import Mapping
from typing import Final

from tasks_app.domain.core.submission.outbox_requests import submission_of
from tasks_app.domain.core.submission.submission import Accepted, accept_some
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import IdempotencyConflict, InvalidArgument
from tasks_app.rules.priority_levels import DJANGO_PRIORITIES, possible_levels
from tasks_app.wire.strict_json import parse_document

_PAYLOAD_MEMBERS: Final = {"id", "args", "kwargs", "priority"}


def same_call(principal: Principal, queue_ids: dict[str, str], key: str, request: str) -> str | None:
    """Return the ID of the task that has `key`, if it is the same call as `request`. The key must be in use.

    A deploy can change a task's options, so a task that differs only in them counts as the same call.
    """
    for form in equivalent_forms(request) or [request]:
        try:
            submission = submission_of(principal, queue_ids, key, form)
        except InvalidArgument:  # a priority that this namespace does not have
            continue
        (outcome,) = accept_some(principal, [submission])
        if isinstance(outcome, Accepted):
            return outcome.receipt.task_id
        for detail in outcome.details:
            if "different_options" in detail:
                return str(detail["task_id"])
        if not isinstance(outcome, IdempotencyConflict | InvalidArgument):
            raise outcome
    return None


def equivalent_forms(request: str) -> list[str]:
    """Return the outbox requests that mean the same call as `request`. Empty if it is not a Django task."""
    nodes = parse_document(request).members()
    if not nodes["payload"].raw.startswith("{"):
        return []
    payload = {name: node.raw for name, node in nodes["payload"].members().items()}
    is_call = payload.keys() - {"typed"} == _PAYLOAD_MEMBERS
    if not is_call:
        return []
    priority = json.loads(payload["priority"])
    if priority not in DJANGO_PRIORITIES:
        return []
    members = {name: node.raw for name, node in nodes.items()}
    without_id = {name: raw for name, raw in payload.items() if name != "id"}
    return [
        _object({**members, "payload": _object(shape), "priority": str(level)})
        for shape in (without_id, payload)
        for level in possible_levels(priority)
    ]


def _object(members: Mapping[str, str]) -> str:
    """The values are already JSON text."""
    return "{" + ",".join(f"{json.dumps(name)}:{raw}" for name, raw in members.items()) + "}"
