"""Compares a new request with the entry that already has its key."""

from typing import Any

from msgspec import ValidationError, json, to_builtins

from orbit_sdk.contract import calls
from orbit_sdk.contract.calls import OPTIONS, Call, is_call, is_derived
from orbit_sdk.contract.outbox.erasures import ERASED, restored_payload
from orbit_sdk.contract.task_fields import Retry
from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
from orbit_sdk.contrib.django.sharing.destinations import policy_of
from orbit_sdk.encoding.jsoncodec import InvalidJson, Numbers, canonical, decode, encode_text
from orbit_sdk.states import Policy, RetryMode
from orbit_sdk.tasks.calls import Definition

_WHOLE_REQUEST = "request"  # reported in place of a member's name if a request is not a JSON object


def conflicting_members(stored: OutboxEntry, request: str, definition: Definition | None) -> list[str]:
    """Return the members of `request` that make it another call. Without a `definition`, every difference counts."""
    if stored.request == request:
        return []
    try:
        first, second = (decode(text, numbers=Numbers.LITERAL) for text in (stored.request, request))
    except InvalidJson:  # A damaged entry equals no valid request.
        return [_WHOLE_REQUEST]
    if not isinstance(first, dict):
        return [_WHOLE_REQUEST]
    if ERASED in first:
        first["payload"] = _payload_before_erasure(first.pop(ERASED), second["payload"])
    policy = policy_of(stored.destination)
    first, second = _with_defaults(first, policy), _with_defaults(second, policy)
    if definition is None or not _has_call(second):
        return sorted(name for name in first | second if canonical(first.get(name)) != canonical(second.get(name)))
    if stored.state == OutboxState.REFUSED and not stored.has_ended_canceled:
        # A deploy may have corrected the refused option, but the stored entry will not run. Without a conflict, the
        # caller would believe that the task is enqueued.
        definition = Definition(overridden=OPTIONS)
    different = calls.compare(_call_of(first), _call_of(second), definition.aliases)
    names = different.identity + [name for name in different.options if not definition.explains([name])]
    return sorted("queue" if name == "queue_id" else name for name in names)


def _payload_before_erasure(digest: object, repeated: Any) -> Any:
    """Return the erased payload if it has the repeated one's arguments, or else its digest, which equals none."""
    restored = restored_payload(digest, encode_text(repeated))
    return {ERASED: digest} if restored is None else decode(restored, numbers=Numbers.LITERAL)


def _has_call(members: dict[str, Any]) -> bool:
    return isinstance(members.get("payload"), dict) and is_call(members["payload"])


def _call_of(members: dict[str, Any]) -> Call:
    payload = members["payload"] if _has_call(members) else {}
    submission = decode(encode_text({**members, "queue_id": members.get("queue"), "payload": None}))
    return Call.of(submission, {name: canonical(value).decode() for name, value in payload.items()})


def _with_defaults(members: dict[str, Any], policy: Policy | None) -> dict[str, Any]:
    """A request is stored as it was given."""
    complete = {**members, "retry": _complete_retry(members.get("retry", {"mode": RetryMode.NEVER.value}))}
    for name in ("restore_token", "tags", "aliases"):  # Orbit does not compare these either.
        complete.pop(name, None)
    complete.setdefault("sequence_on_failure", "halt")
    if is_derived(members.get("unique_key")):
        complete["unique_key"] = True
    if "available_at" not in members:  # Orbit refuses `delay_ms` together with `available_at`.
        complete.setdefault("delay_ms", 0)
    # An omitted priority means 0 only under AGED and without a parent. Otherwise it is inherited.
    if policy is Policy.AGED and "parent_task_id" not in members:
        complete.setdefault("priority", 0)
    return complete


def _complete_retry(retry: object) -> object:
    """A policy that Orbit refuses stays as it is, so that it equals no valid one."""
    try:
        declared = json.decode(encode_text(retry), type=Retry)
    except ValidationError:
        return retry
    return retry if any(declared.conflicts()) else to_builtins(declared.with_defaults())
