"""Validates submissions, fills in their defaults and computes their digests."""

from collections.abc import Mapping
from typing import Any

from msgspec.structs import asdict

from orbit_sdk.contract import limits
from orbit_sdk.contract.call_digests import call_digest, is_call, is_derived
from orbit_sdk.contract.declarations import between, value_faults
from orbit_sdk.contract.decoding import Malformed, decode
from orbit_sdk.contract.task_fields import CONTINUE, Retry, TaskRequest
from orbit_sdk.encoding.jsoncodec import Literal, canonical, encode
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.encoding.text_forms import parse_instant
from orbit_sdk.errors import ConfigError
from orbit_sdk.states import PRIORITY_RANGES, Policy

ATTEMPTS_MAX = limits.RETRY_ATTEMPTS_MAX

_STATUSES = {"INVALID_ARGUMENT": 400, "NOT_FOUND": 404, "PAYLOAD_TOO_LARGE": 413, "QUEUE_FULL": 429, "UNAVAILABLE": 503}


class Refused(Exception):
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
    """`document` may have numbers as `Literal` text."""
    declared = {name: value for name, value in document.items() if name in TaskRequest.__struct_fields__}
    try:
        request = decode(encode(declared).decode(), TaskRequest)
        faults = value_faults(request, priority=between(*PRIORITY_RANGES[policy]))
    except Malformed as error:
        faults = list(error.faults)
    for fault in faults:
        code = "PAYLOAD_TOO_LARGE" if fault.is_too_large else "INVALID_ARGUMENT"
        raise Refused(code, f"{fault.field}: {fault.reason}", **fault.detail())
    # Under AGED, a missing priority equals 0 when a key is repeated. It stays None for a child, which inherits one, and
    # under STRICT, whose default may change.
    is_fixed = policy is Policy.AGED and request.parent_task_id is None
    retry = (request.retry or Retry("NEVER")).with_defaults()
    return {
        **document,
        "priority": (request.priority or 0) if is_fixed else request.priority,
        "available_at": None if request.available_at is None else parse_instant(request.available_at),
        "delay_ms": request.delay_ms or 0,
        "expires_in_ms": request.expires_in_ms,
        "attempt_timeout_ms": request.attempt_timeout_ms,
        "retry": {"mode": "NEVER", "max_attempts": 1} if retry.mode == "NEVER" else asdict(retry),
        "debounce": None if request.debounce is None else asdict(request.debounce),
        "tags": tuple(dict.fromkeys(request.tags)),
        "sequence_on_failure": CONTINUE if request.sequence_on_failure == CONTINUE else None,
    }


def check_name(text: object, field: str) -> None:
    """Raise Refused for an invalid name. Callers pass the valid name "-" for an optional member that is missing."""
    try:
        checked_name(text, field)
    except ConfigError as error:
        raise invalid(field, str(error)) from None


def digest_of(submission: dict[str, Any]) -> bytes:
    """Return what is compared when an idempotency key is used again."""
    if is_derived(submission.get("unique_key")):
        submission = {**submission, "unique_key": True}
    available_at = str(submission["available_at"])
    ignored = dict.fromkeys(("parent_fencing_token", "restore_token", "tags", "undo"))
    return canonical({**submission, "available_at": available_at, **ignored})


def call_digest_of(submission: dict[str, Any]) -> str | None:
    payload = submission["payload"]
    if not isinstance(payload, dict) or not is_call(payload) or "parent_task_id" in submission:
        return None
    members = {name: canonical(value).decode() for name, value in payload.items()}
    return call_digest({**submission, "available_at": str(submission["available_at"])}, members)


def integers(
    document: Mapping[str, Any], ranges: dict[str, tuple[int, int]], *, inside: str = ""
) -> dict[str, int | None]:
    """`inside` is the path of `document`, for errors."""
    checked_values: dict[str, int | None] = dict.fromkeys(ranges)
    for name in ranges.keys() & document.keys():
        low, high = ranges[name]
        value = document[name]
        if isinstance(value, bool) or not isinstance(value, Literal | int) or not low <= int(value) <= high:
            raise invalid(inside + name, f"must be {low} to {high}")
        checked_values[name] = int(value)
    return checked_values
