"""Parses and validates a submitted task, and computes the digest that identifies a repeated submission.

`TaskRequest` declares its fields. Validation has three stages:

- Structure (`read_task`, `read_batch`): fields, JSON types, `null` and encodings. An error rejects a whole batch.
- Values (`semantic_fault`): ranges, lengths, characters, enums and cross-field rules. An error rejects one item.
- Time (`time_fault`): rules that depend on the current time. They are checked only for a new idempotency key, so that a
  repeated request gets its first answer however late it arrives.
"""

import hashlib
import json
import re
from collections.abc import Sequence
from typing import Annotated, Any, Final

from msgspec.structs import asdict

from tasks_app import limits
from tasks_app.contract.calls import Call, is_call
from tasks_app.contract.declarations import (
    Message,
    between,
    child_path,
    count,
    form,
    value_faults,
)
from tasks_app.contract.decoding import text_of
from tasks_app.contract.retries import NEVER, RetryPolicy
from tasks_app.contract.start_times import OpenGroup, time_faults
from tasks_app.contract.task_fields import CONTINUE as CONTINUE
from tasks_app.contract.task_fields import HALT, PAYLOAD_SIZE, TaskRequest
from tasks_app.contract.task_fields import Debounce as Debounce
from tasks_app.errors import InvalidArgument, OrbitError
from tasks_app.ids import NO_ID
from tasks_app.instants import parse_rfc3339
from tasks_app.states import Policy
from tasks_app.wire.strict_json import (
    JsonValue,
    canonical,
    canonical_of_plain,
    error_of,
    parse_document,
    read_structure,
)

_KEY: Final = re.compile(rf"[!-~]{{1,{limits.REQUEST_HEADER_KEY_LENGTH_MAX}}}")
_KEY_RULE: Final = f"must be 1 to {limits.REQUEST_HEADER_KEY_LENGTH_MAX} printable ASCII characters without spaces"
_DIGEST_FORM: Final = b"orbit submit 1\n"  # must change if the canonical form changes
# The members in which a repeated submission may differ from the first. The queue is compared by its ID.
_NOT_COMPARED: Final = ("queue", "tags", "parent_fencing_token", "undo", "committed", "restore_token", "aliases")
_COMPARED: Final = tuple(name for name in TaskRequest.__struct_fields__ if name not in _NOT_COMPARED)


class SubmitRequest(TaskRequest, kw_only=True):
    """A parsed task, not yet validated, with four members in the form that the domain uses.

    Change it with `msgspec.structs.replace`.
    """

    queue_id: str  # `NO_ID` until `queues.with_ids` has found the queue that `queue` names
    payload: Annotated[str, PAYLOAD_SIZE]  # type: ignore[assignment]  # the JSON text exactly as sent
    available_at: int | None = None  # type: ignore[assignment]  # microseconds
    retry: RetryPolicy = NEVER  # type: ignore[assignment]
    path: str = ""  # where the task is in the request's JSON, for error messages
    payload_digest: bytes = b""  # of the payload's canonical form; computed from `payload` if it is empty


class BatchEntry(Message):
    idempotency_key: Annotated[str, form(_KEY.pattern, _KEY_RULE)]
    task: TaskRequest


class BatchRequest(Message):
    items: Annotated[list[BatchEntry], count(limits.BATCH_ITEMS_MIN, limits.BATCH_ITEMS_MAX)]


def read_task(json_value: JsonValue) -> SubmitRequest:
    return request_of(read_structure(json_value, TaskRequest), json_value.path, json_value.plain)


def read_batch(document: JsonValue) -> list[tuple[str, SubmitRequest]]:
    requests: list[tuple[str, SubmitRequest]] = []
    index_by_key: dict[str, int] = {}
    for index, item in enumerate(read_structure(document, BatchRequest).items):
        first = index_by_key.setdefault(item.idempotency_key, index)
        if first != index:
            reason = f"duplicates the key of items[{first}]"
            raise InvalidArgument.field(f"items[{index}].idempotency_key", reason, first=first)
        request = request_of(item.task, f"items[{index}].task", document.plain["items"][index]["task"])
        requests.append((item.idempotency_key, request))
    return requests


def request_of(task: Message, path: str, plain: dict[str, Any]) -> SubmitRequest:
    """Converts a `TaskRequest`, or a part of one. `plain` is the same JSON as Python values."""
    members = asdict(task)
    if members["queue_id"] is None and members["queue"] is None:
        raise InvalidArgument.field(child_path(path, "queue_id"), "is required, unless queue is given")
    if members["queue_id"] is not None and members["queue"] is not None:
        raise InvalidArgument.field(child_path(path, "queue"), "must not be given together with queue_id")
    if members.get("available_at") is not None:
        try:
            members["available_at"] = parse_rfc3339(members["available_at"])
        except ValueError as fault:
            raise InvalidArgument.field(child_path(path, "available_at"), str(fault)) from None
    members["queue_id"] = members["queue_id"] or NO_ID
    members["payload"] = text_of(members["payload"])
    members["retry"] = NEVER if members["retry"] is None else RetryPolicy.of(members["retry"])
    payload_digest = hashlib.sha256(canonical_of_plain(plain["payload"])).digest()
    return SubmitRequest(**members, path=path, payload_digest=payload_digest)


def check_idempotency_key(values: Sequence[str]) -> str:
    if len(values) != 1:
        raise InvalidArgument.field("Idempotency-Key", "is required" if not values else "must be sent exactly once")
    if _KEY.fullmatch(values[0]) is None:
        raise InvalidArgument.field("Idempotency-Key", _KEY_RULE)
    return values[0]


def semantic_fault(request: SubmitRequest, policy: Policy) -> OrbitError | None:
    faults = value_faults(request, request.path, priority=_PRIORITY_RULES[policy])
    if request.retry is not NEVER:
        # `sent` is the policy as the client gave it, without defaults.
        faults += value_faults(request.retry.sent or request.retry.as_member(), child_path(request.path, "retry"))
    return error_of(faults)


def time_fault(request: SubmitRequest, now_us: int, group: OpenGroup | None = None) -> OrbitError | None:
    return error_of([fault.at(request.path) for fault in time_faults(request, now_us, group)])


def unique_key_after_edit(key: str | None, payload: str, edited: str) -> str | None:
    """Returns the unique key for an edited copy of a task: None if the payload has changed.

    A key may be derived from the payload, such as "invoice-7". If a copy for invoice 8 kept it, later calls for invoice
    7 would join that copy, and their work would never be done.
    """
    if key is None:
        return None
    is_same_payload = canonical(parse_document(edited)) == canonical(parse_document(payload))
    return key if is_same_payload else None


def digest(request: SubmitRequest, policy: Policy) -> bytes:
    normalized = _normalized(request, policy)
    return hashlib.sha256(_DIGEST_FORM + json.dumps(normalized, sort_keys=True).encode("ascii")).digest()


def call_of(request: SubmitRequest, policy: Policy) -> Call | None:
    """Returns None except for Django and App tasks."""
    # Such a call is a JSON object with the member "kwargs". Testing the text first spares parsing most other payloads.
    if not request.payload.startswith("{") or '"kwargs"' not in request.payload:
        return None
    members = parse_document(request.payload).members()
    if not is_call(members):
        return None
    return Call.of(
        _normalized(request, policy), {name: canonical(json_value).decode() for name, json_value in members.items()}
    )


def digest_of_payload(payload: str) -> bytes:
    return hashlib.sha256(canonical(parse_document(payload))).digest()


def _normalized(request: SubmitRequest, policy: Policy) -> dict[str, object]:
    payload_digest = request.payload_digest or digest_of_payload(request.payload)
    retry, priority = request.retry, request.priority
    # An omitted priority equals 0 only under AGED and without a parent. Otherwise it is inherited from the queue, the
    # namespace or the parent.
    if policy == Policy.AGED and request.parent_task_id is None:
        priority = priority or 0
    normalized: dict[str, object] = {
        "queue_id": request.queue_id,
        "handler": request.handler,
        "handler_version": request.handler_version,
        "payload_version": request.payload_version,
        "payload": payload_digest.hex(),
        "priority": priority,
        "available_at": request.available_at,
        "delay_ms": request.delay_ms or None,
        "expires_in_ms": request.expires_in_ms,
        "attempt_timeout_ms": request.attempt_timeout_ms,
        "retry": [retry.mode, retry.max_attempts, retry.initial_backoff_ms, retry.max_backoff_ms, retry.multiplier],
        "resource_key": request.resource_key,
        "parent_task_id": request.parent_task_id,
    }
    # The other members count only when they are set, so that stored digests still match.
    for name in _COMPARED:
        value = getattr(request, name)
        if value is not None and value is not False:
            normalized.setdefault(name, value)
    if request.debounce is not None:
        normalized["debounce"] = [request.debounce.key, request.debounce.wait_ms, request.debounce.max_wait_ms]
    # HALT is the default.
    if request.sequence_on_failure == HALT:
        del normalized["sequence_on_failure"]
    return normalized


def priority_range(policy: Policy) -> tuple[int, int]:
    if policy == Policy.STRICT:
        return limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX
    return limits.AGED_PRIORITY_MIN, limits.AGED_PRIORITY_MAX


_PRIORITY_RULES: Final = {policy: between(*priority_range(policy)) for policy in Policy}
