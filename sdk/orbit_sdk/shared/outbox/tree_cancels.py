"""The payload of a stored cancel that includes the task's descendants.

A plain cancel's payload is its reason. This one is an object, which a relay of 1.8 or earlier cannot deliver as a
reason, so it never cancels the task without its descendants.
"""

import json

SCOPES = ("TASK", "TREE", "TAGGED")  # Each covers more. TAGGED is a tree whose root may have become UNKNOWN.

Payload = dict[str, dict[str, str | None]]


def payload_of(reason: str | None) -> Payload:
    return {"tree": {"reason": reason}}


def is_tree(payload: str) -> bool:
    return payload.startswith('{"tree"')


def reason_in(payload: str) -> str | None:
    stored: Payload = json.loads(payload)
    return stored["tree"]["reason"]


def unknown_part(payload: str) -> str | None:
    """Return the first member or scope of a cancel's payload that this release does not know, if there is one."""
    if not payload.startswith("{"):
        return None
    members: Payload = json.loads(payload)
    tree = members.pop("tree", {})
    unknown = [*members, *(name for name in tree if name not in ("reason", "scope"))]
    if tree.get("scope", "TREE") not in SCOPES:
        unknown.append(f"scope {tree['scope']}")
    return unknown[0] if unknown else None
