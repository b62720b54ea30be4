"""Writes and reads the payload of a stored cancel of a *tree*: a task together with its descendants.

A plain cancel's payload is its reason, as JSON. A tree's is `{"tree": {"reason": …}}`, with an optional `scope` beside
the reason. A relay of 1.8 or earlier fails to deliver that object as a reason. This is intended: such a relay must not
cancel the task without its descendants.
"""

import json

# What a cancel covers, from the narrowest to the widest. TAGGED comes from a cancel by tag. It is like TREE, but
# cancels the descendants even if the root has become UNKNOWN.
SCOPES = ("TASK", "TREE", "TAGGED")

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
