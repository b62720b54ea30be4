"""The payload of a stored cancel that includes the task's descendants.

A plain cancel's payload is its reason. This one is an object, which a relay of 1.8 or earlier cannot deliver as a
reason, so it never cancels the task without its descendants.
"""

import json

Payload = dict[str, dict[str, str | None]]


def payload_of(reason: str | None) -> Payload:
    return {"tree": {"reason": reason}}


def is_tree(payload: str) -> bool:
    return payload.startswith('{"tree"')


def reason_in(payload: str) -> str | None:
    stored: Payload = json.loads(payload)
    return stored["tree"]["reason"]
