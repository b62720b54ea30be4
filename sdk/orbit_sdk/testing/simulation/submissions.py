"""Checks a submission, and builds the row of its task."""

import itertools
import secrets
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any

from msgspec.structs import asdict

from orbit_sdk.contract import limits
from orbit_sdk.contract.calls import Call, compare, is_call, is_derived
from orbit_sdk.contract.declarations import between, value_faults
from orbit_sdk.contract.decoding import Malformed, decode
from orbit_sdk.contract.limits import tags_of_child
from orbit_sdk.contract.start_times import OpenGroup, held_until, resolve_times, start_of_group, time_faults
from orbit_sdk.contract.task_fields import CONTINUE, Retry, TaskRequest
from orbit_sdk.encoding.jsoncodec import Literal, canonical, encode, encode_text
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.encoding.text_forms import parse_instant
from orbit_sdk.encoding.wire import without_none
from orbit_sdk.errors import ConfigError
from orbit_sdk.states import PRIORITY_RANGES, Policy, TaskState
from orbit_sdk.testing.simulation.rows import QueueRow, TaskRow
from orbit_sdk.testing.simulation.times import Timing, microseconds_of, moment_of

ATTEMPTS_MAX = limits.RETRY_ATTEMPTS_MAX

_STATUSES = {"INVALID_ARGUMENT": 400, "NOT_FOUND": 404, "PAYLOAD_TOO_LARGE": 413, "QUEUE_FULL": 429, "UNAVAILABLE": 503}

_TASK_NUMBERS = itertools.count(1)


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
    """Raise Refused if `document` is invalid. Its numbers may be unparsed text (`Literal`)."""
    declared = {name: value for name, value in document.items() if name in TaskRequest.__struct_fields__}
    try:
        request = decode(encode(declared).decode(), TaskRequest)
        faults = value_faults(request, priority=between(*PRIORITY_RANGES[policy]))
    except Malformed as error:
        faults = list(error.faults)
    for fault in faults:
        code = "PAYLOAD_TOO_LARGE" if fault.is_too_large else "INVALID_ARGUMENT"
        raise Refused(code, f"{fault.field}: {fault.reason}", **fault.detail())
    # Under AGED, a missing priority becomes 0, so that both forms get the same digest. It stays None for a child, which
    # inherits its priority, and under STRICT, whose default may change.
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
    """Return what is compared to tell a repeat of an idempotency key from a conflict."""
    if is_derived(submission.get("unique_key")):
        submission = {**submission, "unique_key": True}
    available_at = str(submission["available_at"])
    # The server allows a repeat to differ in these members.
    ignored = dict.fromkeys(("parent_fencing_token", "restore_token", "tags", "undo", "committed", "aliases"))
    return canonical({**submission, "available_at": available_at, **ignored})


def judge(first: dict[str, Any], repeat: dict[str, Any]) -> dict[str, Any]:
    """Return what the details of a conflict between these submissions say about their calls."""
    aliases = repeat.get("aliases", ())
    if "parent_task_id" in repeat:
        return {} if compare(call_of_task(first), call_of_task(repeat), aliases).identity else {"same_call": True}
    calls = [_call_of(submission) for submission in (first, repeat) if _has_call(submission)]
    if len(calls) < 2:
        return {}
    different = compare(calls[0], calls[1], aliases)
    return {} if different.identity else {"same_call": True, "different_options": different.options}


def call_of_task(document: Mapping[str, Any]) -> Call:
    names = document["handler"], document["handler_version"], document["payload_version"]
    return Call.of_task(*names, encode_text(document["payload"]))


def _has_call(submission: dict[str, Any]) -> bool:
    return isinstance(submission["payload"], dict) and is_call(submission["payload"])


def _call_of(submission: dict[str, Any]) -> Call:
    return Call.of(submission, {name: canonical(value).decode() for name, value in submission["payload"].items()})


def integers(
    document: Mapping[str, Any], ranges: dict[str, tuple[int, int]], *, inside: str = ""
) -> dict[str, int | None]:
    """Check the members that `ranges` names, and return them. `inside` is a prefix for their names in errors."""
    checked_values: dict[str, int | None] = dict.fromkeys(ranges)
    for name in ranges.keys() & document.keys():
        low, high = ranges[name]
        value = document[name]
        if isinstance(value, bool) or not isinstance(value, Literal | int) or not low <= int(value) <= high:
            raise invalid(inside + name, f"must be {low} to {high}")
        checked_values[name] = int(value)
    return checked_values


def new_task(
    queue: QueueRow,
    document: dict[str, Any],
    submission: dict[str, Any],
    *,
    parent: TaskRow | None,
    replaced: TaskRow | None,
    in_outbox: timedelta,
    is_followed: bool,
    default_priority: int,
    now: datetime,
) -> TaskRow:
    """`replaced` is the debounce group's waiting task, and `in_outbox` the call's time in an outbox.

    With `is_followed`, a newer debounced call is on its way from there.
    """
    timing, now_us, called_at = Timing.of(submission), microseconds_of(now), microseconds_of(now - in_outbox)
    group = None
    if replaced is not None:
        group = OpenGroup(replaced.task_id, replaced.group_began_at, microseconds_of(replaced.available_at))
    for fault in time_faults(timing, called_at, group):
        raise invalid(fault.field, fault.reason)
    available_at, deadline_at = resolve_times(timing, now_us, group, enqueued_at=called_at)
    if is_followed:
        available_at = max(available_at, held_until(timing, now_us, group, called_at, deadline_at))
    # Even a delay that has passed in the outbox makes it SCHEDULED, so that a standing cancel of that state covers it.
    is_scheduled = available_at > now_us or submission["delay_ms"]
    parent_priority = None if parent is None else parent.priority
    priorities = submission["priority"], parent_priority, queue.default_priority, default_priority
    return TaskRow(
        task_id=f"{next(_TASK_NUMBERS):08x}{secrets.token_hex(12)}",  # IDs increase, as on a server.
        queue_id=queue.queue_id,
        document=document,
        retry=submission["retry"],
        priority=next(priority for priority in priorities if priority is not None),
        created_at=now,
        updated_at=now,
        available_at=moment_of(available_at),
        deadline_at=None if deadline_at is None else moment_of(deadline_at),
        max_attempts=submission["retry"]["max_attempts"],
        parent_task_id=None if parent is None else parent.task_id,
        state=TaskState.SCHEDULED if is_scheduled else TaskState.READY,
        fairness_key=document.get("fairness_key", None if parent is None else parent.fairness_key),
        group_began_at=start_of_group(timing, now_us, group, enqueued_at=called_at),
        sensitive=document.get("sensitive") or (None if parent is None else parent.sensitive),
        tags=tags_of_child(() if parent is None else parent.tags, submission["tags"]),
        sequence_key=document.get("sequence_key"),
        sequence_on_failure=submission["sequence_on_failure"],
    )


def resubmission_of(source: TaskRow) -> dict[str, Any]:
    of_children = ("parent_task_id", "parent_fencing_token", "undo", "committed")
    left_out = {"available_at", "delay_ms", "debounce", "tags", "aliases", *of_children}
    # The replay gets no deadline if an operator's RETRY has removed the original's.
    if source.deadline_at is None:
        left_out.add("expires_in_ms")
    document = {name: value for name, value in source.document.items() if name not in left_out}
    if source.retry["mode"] != "NEVER":
        # Each wait has raised `max_attempts` by one, which the replay undoes. It keeps what an operator's RETRY added.
        document["retry"] = {**source.retry, "max_attempts": min(source.max_attempts - source.waits, ATTEMPTS_MAX)}
    inherited = {"fairness_key": source.fairness_key, "sensitive": source.sensitive, "priority": source.priority}
    return {**document, **without_none(inherited), "replayed_from": source.task_id}


def debounce_group_of(document: dict[str, Any]) -> tuple[str, str, str] | None:
    debounce = document.get("debounce")
    return None if debounce is None else (document["queue_id"], document["handler"], debounce["key"])


def unique_scope_of(document: dict[str, Any]) -> tuple[str, str, str] | None:
    if "unique_key" not in document:
        return None
    return document["queue_id"], document["handler"], document["unique_key"]
