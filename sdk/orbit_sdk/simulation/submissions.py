"""Validates the submissions of the in-memory Orbit, and fills in their defaults.

It also computes the digests by which `Store` compares two submissions that have the same idempotency key.
"""

from collections.abc import Mapping
from typing import Any

from orbit_sdk import limits
from orbit_sdk.encoding.instants import parse_instant
from orbit_sdk.encoding.jsoncodec import Literal, canonical, encode
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.errors import ConfigError
from orbit_sdk.models.tags import checked_tags
from orbit_sdk.shared.call_digests import call_digest, is_call
from orbit_sdk.shared.derived_keys import is_derived
from orbit_sdk.states import PRIORITY_RANGES, Policy

ATTEMPTS_MAX = 100
_MS_PER_DAY = 86_400_000
_RANGES = {
    "delay_ms": (0, limits.HORIZON_MS_MAX),
    "expires_in_ms": (1, limits.HORIZON_MS_MAX),
    "attempt_timeout_ms": (100, _MS_PER_DAY),
}
_RETRY_RANGES = {
    "max_attempts": (1, ATTEMPTS_MAX),
    "initial_backoff_ms": (0, _MS_PER_DAY),
    "max_backoff_ms": (0, _MS_PER_DAY),
    "multiplier": (1, 10),
}

_STATUSES = {"INVALID_ARGUMENT": 400, "NOT_FOUND": 404, "PAYLOAD_TOO_LARGE": 413, "QUEUE_FULL": 429, "UNAVAILABLE": 503}


class Refused(Exception):
    """An error response of the in-memory Orbit."""

    def __init__(self, code: str, message: str, **detail: Any) -> None:
        super().__init__(message)
        self.status = _STATUSES.get(code, 409)
        self.error: dict[str, Any] = {"code": code, "message": message}
        if self.status == 429:
            self.error["retry_after_ms"] = 1000
        if detail:
            self.error["details"] = [detail]


def invalid(field: str, reason: str) -> Refused:
    return Refused("INVALID_ARGUMENT", f"{field}: {reason}", field=field, reason=reason)


def read_submission(document: dict[str, Any], policy: Policy) -> dict[str, Any]:
    """Check a request, and return it with its defaults filled in. Raises Refused where Orbit would.

    `document` was decoded with literal numbers, which means that each number is a `Literal` with its original text.
    """
    for name in ("handler", "handler_version", "payload_version", "resource_key", "fairness_key", "unique_key"):
        check_name(document.get(name, "-"), name)  # The default "-" is a valid name, so a missing field passes.
    if len(encode(document["payload"])) > limits.PAYLOAD_BYTES_MAX:
        raise Refused("PAYLOAD_TOO_LARGE", "payload: must be at most 256 KiB", field="payload")
    if document.get("undo") and "parent_task_id" not in document:
        raise invalid("undo", "must be given together with parent_task_id")
    numbers = integers(document, {**_RANGES, "priority": PRIORITY_RANGES[policy]})
    delay_ms = numbers["delay_ms"] or 0
    # Under the policy AGED, a missing priority means 0. It stays None for a child, which inherits its parent's, and
    # under STRICT, where it stands for a default that may change.
    if policy is Policy.AGED and "parent_task_id" not in document:
        numbers["priority"] = numbers["priority"] or 0
    available_at = parse_instant(document["available_at"]) if "available_at" in document else None
    retry = _retry(document.get("retry", {"mode": "NEVER"}))
    normal = {"delay_ms": delay_ms, "available_at": available_at, "retry": retry, "debounce": _debounce(document)}
    return {**document, **numbers, **normal, "tags": _tags(document), "sequence_on_failure": _on_failure(document)}


def check_name(text: object, field: str) -> None:
    """Raise Refused for an invalid name. Callers pass the valid name "-" for an optional member that is missing."""
    try:
        checked_name(text, field)
    except ConfigError as error:
        raise invalid(field, str(error)) from None


def digest_of(submission: dict[str, Any]) -> bytes:
    """Return what is compared when an idempotency key is used again.

    It is equal for submissions with the same content, also if they come from different attempts of a parent.
    """
    # Two releases can derive different `unique=True` keys from one call, so such keys are not compared.
    if is_derived(submission.get("unique_key")):
        submission = {**submission, "unique_key": True}
    available_at = str(submission["available_at"])
    # These members may differ when a submission is repeated, so they are overwritten with None.
    ignored = dict.fromkeys(("parent_fencing_token", "restore_token", "tags", "undo"))
    return canonical({**submission, "available_at": available_at, **ignored})


def call_digest_of(submission: dict[str, Any]) -> str | None:
    """Return a digest of the call and of each option, from which a conflict can name the options that differ.

    Return None for a child task, and for a payload that is not a function's arguments.
    """
    payload = submission["payload"]
    if not isinstance(payload, dict) or not is_call(payload) or "parent_task_id" in submission:
        return None
    members = {name: canonical(value).decode() for name, value in payload.items()}
    return call_digest({**submission, "available_at": str(submission["available_at"])}, members)


def integers(
    document: Mapping[str, Any], ranges: dict[str, tuple[int, int]], *, inside: str = ""
) -> dict[str, int | None]:
    """The members named in `ranges`, checked; None for those that are missing. `inside` is the path of `document`."""
    checked_values: dict[str, int | None] = dict.fromkeys(ranges)
    for name in ranges.keys() & document.keys():
        low, high = ranges[name]
        value = document[name]
        if isinstance(value, bool) or not isinstance(value, Literal | int) or not low <= int(value) <= high:
            raise invalid(inside + name, f"must be {low} to {high}")
        checked_values[name] = int(value)
    return checked_values


def _tags(document: dict[str, Any]) -> tuple[str, ...]:
    try:
        return checked_tags(document.get("tags"))
    except ConfigError as error:
        field, _, reason = str(error).partition(" ")
        raise invalid(field, reason) from None


def _on_failure(document: dict[str, Any]) -> str | None:
    """Check the sequence key, and return `sequence_on_failure`: "continue", or None for the default, "halt".

    The client's `SubmitTask` has already refused other values.
    """
    check_name(document.get("sequence_key", "-"), "sequence_key")
    return "continue" if document.get("sequence_on_failure") == "continue" else None


def _debounce(document: dict[str, Any]) -> dict[str, Any] | None:
    if (debounce := document.get("debounce")) is None:
        return None
    check_name(debounce["key"], "debounce.key")
    wait = integers(debounce, {"wait_ms": (1, limits.DEBOUNCE_WAIT_MS_MAX)}, inside="debounce.")
    max_wait = integers(
        debounce, {"max_wait_ms": (int(debounce["wait_ms"]), limits.HORIZON_MS_MAX)}, inside="debounce."
    )
    for name in ("available_at", "delay_ms"):
        if name in document:
            raise invalid("debounce", f"must not be given together with {name}")
    return {"key": debounce["key"], **wait, **max_wait}


def _retry(document: dict[str, Any]) -> dict[str, Any]:
    given = {name: value for name, value in integers(document, _RETRY_RANGES).items() if value is not None}
    if document["mode"] == "NEVER":
        if given not in ({}, {"max_attempts": 1}):
            raise invalid("retry", "with mode NEVER, max_attempts must be 1 and no other field is allowed")
        return {"mode": "NEVER", "max_attempts": 1}
    initial = given.get("initial_backoff_ms", 1000)
    defaults = {"max_attempts": 3, "initial_backoff_ms": 1000, "max_backoff_ms": max(60_000, initial), "multiplier": 2}
    retry = {**defaults, **given}
    if retry["max_backoff_ms"] < initial:
        raise invalid("retry.max_backoff_ms", "must not be less than initial_backoff_ms")
    return {"mode": document["mode"], **retry}
