"""Writes and reads the payload of a stored cancel.

Unique or debounced calls can share one task. A payload that is only a reason, as JSON, cancels a task for all of them,
but not its descendants. Any other payload is `{"tree": {"reason": …}}`, with these optional members beside the reason:

- `scope`: TREE by default, TAGGED for a cancel by tag, or TASK if the descendants continue.
- `tag`: the cancel means only the calls with this tag.
- `one_call`: it means only the call that has the command's reference.
- `require_unfinished`: it is refused if the whole tree had ended.

A relay leaves a command pending if it does not know one of its members.
"""

import json
from typing import Any, NamedTuple

SCOPES = ("TASK", "TREE", "TAGGED")  # from narrowest to widest; TAGGED includes the descendants too
_MEMBERS = ("reason", "scope", "tag", "one_call", "require_unfinished")

Payload = dict[str, dict[str, Any]]


class CancelRequest(NamedTuple):
    reason: str | None
    scope: str = "TASK"
    # True if more cancels of the same transaction follow. If this task's end would let another task start, Orbit then
    # answers DEFERRED instead of canceling it, because one of those cancels may be for the other task.
    defer: bool = False
    require_unfinished: bool = False
    # The calls to cancel, by references and tags. Without either, the whole task is canceled.
    calls: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()

    def combined_with(self, later: CancelRequest) -> CancelRequest:
        """Return one request that covers both cancels of a task."""
        both = (self, later)
        # A request that names no calls cancels the task for all of them, and so does the combination.
        means_task = any(not request.calls and not request.tags for request in both)
        return self._replace(
            scope=max(self.scope, later.scope, key=SCOPES.index),
            # The scope TASK does not set this flag, but is also refused if the task has ended.
            require_unfinished=all(request.require_unfinished or request.scope == "TASK" for request in both),
            calls=() if means_task else tuple(dict.fromkeys(self.calls + later.calls)),
            tags=() if means_task else tuple(dict.fromkeys(self.tags + later.tags)),
        )


class CancelAnswer(NamedTuple):
    """If all fields are None, the cancel has been delivered."""

    refusal: str | None = None
    # DEFERRED: resend it after the rest of its group, without `defer`. UNFINISHED: Orbit ran out of time, so resend it.
    pending: str | None = None
    refusal_code: str | None = None  # the refusal's error code, unless it is FAILED_PRECONDITION


def payload_of(reason: str | None, **members: str | bool) -> Payload:
    return {"tree": {"reason": reason, **{name: value for name, value in members.items() if value}}}


def request_of(reference: str, payload: str) -> CancelRequest:
    if not is_tree(payload):
        return CancelRequest(_acceptable(json.loads(payload)))
    tree = json.loads(payload)["tree"]
    return CancelRequest(
        _acceptable(tree["reason"]),
        tree.get("scope", "TREE"),
        require_unfinished=tree.get("require_unfinished", False),
        calls=(reference,) if tree.get("one_call") else (),
        tags=(tree["tag"],) if "tag" in tree else (),
    )


def _acceptable(reason: str | None) -> str | None:
    """Replace NUL. Orbit would refuse the cancel for it, when its caller can no longer be told."""
    return reason and reason.replace("\0", "\N{REPLACEMENT CHARACTER}")


def reason_in(payload: str) -> str | None:
    return None if unknown_part(payload) else request_of("", payload).reason


def is_tree(payload: str) -> bool:
    """Whether the payload has the form `{"tree": …}`, whatever its scope."""
    return payload.startswith('{"tree"')


def unknown_part(payload: str) -> str | None:
    """Return the first member or scope in the payload that this release does not know, if any."""
    if not payload.startswith("{"):
        return None
    members: Payload = json.loads(payload)
    tree = members.pop("tree", {})
    unknown = [*members, *(name for name in tree if name not in _MEMBERS)]
    if tree.get("scope", "TREE") not in SCOPES:
        unknown.append(f"scope {tree['scope']}")
    return unknown[0] if unknown else None


def out_of_scope_message(count: int) -> str:
    return f"descendants in queues outside the credential's scope were not canceled: {count}"
