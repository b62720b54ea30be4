"""Compares two submissions in the outbox as Orbit compares them under a repeated idempotency key."""

from typing import Any

from orbit_sdk.contract import limits
from orbit_sdk.contract.derived_keys import is_derived
from orbit_sdk.contract.outbox.erasures import ERASED, erased
from orbit_sdk.contrib.django.destinations import policy_of
from orbit_sdk.encoding.jsoncodec import InvalidJson, Literal, Numbers, canonical, decode
from orbit_sdk.states import Policy, RetryMode

_WHOLE_REQUEST = "request"  # reported in place of a member's name if a request is not a JSON object


def different_members(stored: str, request: str, destination: str) -> list[str]:
    """Return the names of the JSON members in which two requests differ. Numbers count as written.

    Defaults are filled in here and not when an entry is written, because earlier releases store requests as given.
    """
    if stored == request:
        return []
    try:
        # A stored sensitive payload may have been replaced with its digest, so `erased` does that to both.
        both = [decode(erased(text), numbers=Numbers.LITERAL) for text in (stored, request)]
        if not all(isinstance(members, dict) for members in both):
            return [_WHOLE_REQUEST]
        policy = policy_of(destination)
        first = _canonical_members(both[0], policy)
        second = _canonical_members(both[1], policy)
    except InvalidJson:  # A damaged entry equals no valid request.
        return [_WHOLE_REQUEST]
    return sorted(name for name in first.keys() | second.keys() if first.get(name) != second.get(name))


def _canonical_members(members: dict[str, Any], policy: Policy | None) -> dict[str, object]:
    return {name: canonical(value) for name, value in _with_defaults(members, policy).items()}


def _with_defaults(members: dict[str, Any], policy: Policy | None) -> dict[str, Any]:
    complete = {**members, "retry": _complete_retry(members.get("retry", {"mode": RetryMode.NEVER.value}))}
    # Orbit leaves these two members out when it compares requests.
    complete.pop("restore_token", None)
    complete.pop("tags", None)
    complete.setdefault("sequence_on_failure", "halt")
    # Releases can derive different keys for `unique=True` from one call, so all derived keys count as equal.
    if is_derived(members.get("unique_key")):
        complete["unique_key"] = True
    if ERASED in complete:  # This member has the digest of a sensitive payload.
        complete["payload"] = complete.pop(ERASED)
    if "available_at" not in members:  # Orbit refuses `delay_ms` together with `available_at`.
        complete.setdefault("delay_ms", 0)
    # Otherwise, a task without a priority gets that of its queue, its namespace or its parent.
    if policy is Policy.AGED and "parent_task_id" not in members:
        complete.setdefault("priority", 0)
    return complete


def _complete_retry(retry: Any) -> Any:
    if not isinstance(retry, dict):
        return retry
    if retry.get("mode") not in (RetryMode.SAFE, RetryMode.ON_REQUEST):
        return {"max_attempts": 1, **retry}
    initial = retry.get("initial_backoff_ms", limits.RETRY_INITIAL_BACKOFF_MS_DEFAULT)
    exceeds_default_max = isinstance(initial, Literal) and float(initial) > limits.RETRY_MAX_BACKOFF_MS_DEFAULT
    return {
        "max_attempts": limits.RETRY_ATTEMPTS_DEFAULT,
        "initial_backoff_ms": initial,
        "max_backoff_ms": initial if exceeds_default_max else limits.RETRY_MAX_BACKOFF_MS_DEFAULT,
        "multiplier": limits.RETRY_MULTIPLIER_DEFAULT,
        **retry,
    }
