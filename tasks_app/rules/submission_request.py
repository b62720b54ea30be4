"""Parses and validates a submitted task, and computes the digest that identifies a repeated submission.

Validation has three stages:
- Structure (`read_task`, `read_batch`): fields, JSON types, `null` and encodings. An error rejects a whole batch.
- Values (`semantic_fault`): ranges, lengths, characters, enums and cross-field rules. An error rejects one item.
- Time (`time_fault`): rules that depend on the current time. They are checked only for a new idempotency key, so that a
  repeated request gets its first answer however late it arrives.

`resolve_times` then computes when the task is due and when it expires. `digest` is stored with the idempotency key, so
that Orbit can tell whether a later request with that key is a repeat or a conflict.

Some results depend on the namespace's priority policy, AGED or STRICT, because the two allow different priorities.
"""

import hashlib
import json
import re
import sys
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from tasks_app import limits
from tasks_app.errors import InvalidArgument, OrbitError, PayloadTooLarge
from tasks_app.instants import US_PER_MS
from tasks_app.rules.debounce import Debounce, OpenGroup, check_debounce, due_at, read_debounce
from tasks_app.rules.restores import RAISED_TOKEN
from tasks_app.rules.retries import NEVER, RetryPolicy
from tasks_app.shared import call_digests
from tasks_app.shared.outbox.bursts import remaining_wait_ms
from tasks_app.shared.tags import TAGS_MAX
from tasks_app.states import Policy, RetryMode
from tasks_app.wire.json_fields import Faults, Fields, read_object, read_string
from tasks_app.wire.printable import printable_fault
from tasks_app.wire.strict_json import JsonNode, canonical, child_path, parse_document

REQUIRED: Final = ("queue_id", "handler", "handler_version", "payload_version", "payload")
OPTIONAL: Final = (
    "priority",
    "available_at",
    "delay_ms",
    "expires_in_ms",
    "attempt_timeout_ms",
    "retry",
    "resource_key",
    "parent_task_id",
    "parent_fencing_token",
    "undo",
    "restore_token",
    "fairness_key",
    "debounce",
    "unique_key",
    "sensitive",
    "tags",
    "sequence_key",
    "sequence_on_failure",
)
# The values of `sequence_on_failure`: whether a sequence stops or continues after this task has failed.
HALT: Final = "halt"
CONTINUE: Final = "continue"
_RETRY_OPTIONAL: Final = ("max_attempts", "initial_backoff_ms", "max_backoff_ms", "multiplier")
_KEY: Final = re.compile(rf"[\x21-\x7e]{{1,{limits.REQUEST_HEADER_KEY_LENGTH_MAX}}}")
_KEY_RULE: Final = f"must be 1 to {limits.REQUEST_HEADER_KEY_LENGTH_MAX} printable ASCII characters without spaces"
_DIGEST_FORM: Final = b"orbit submit 1\n"  # must change if the canonical form changes


@dataclass(frozen=True)
class SubmitRequest:
    """A parsed task object, not yet validated. `None` means omitted; instants are microseconds, durations milliseconds.

    `payload` is the JSON text exactly as sent. `path` is the object's path in its document; `payload_digest` is
    the digest of the payload's canonical form (computed from `payload` where it was not given).
    """

    queue_id: str
    handler: str
    handler_version: str
    payload_version: str
    payload: str
    priority: int | None = None
    available_at: int | None = None
    delay_ms: int | None = None
    expires_in_ms: int | None = None
    attempt_timeout_ms: int | None = None
    retry: RetryPolicy = NEVER
    resource_key: str | None = None
    parent_task_id: str | None = None
    parent_fencing_token: str | None = None
    fairness_key: str | None = None
    debounce: Debounce | None = None
    unique_key: str | None = None
    # Set if the submitting task may have run before the database was restored from a backup. The value is that task's
    # fencing token (`restores.py`). It is not in the digest.
    restore_token: str | None = None
    sensitive: bool | None = None
    tags: tuple[str, ...] = ()  # not in the digest
    sequence_key: str | None = None
    sequence_on_failure: str | None = None
    undo: bool = False  # The child undoes the work of its canceled parent. It is not in the digest.
    path: str = field(default="", compare=False)
    payload_digest: bytes = field(default=b"", compare=False, repr=False)


def read_task(node: JsonNode, *, without: Collection[str] = ()) -> SubmitRequest:
    """Parses the task object at `node`, which may not have the members `without`. Raises for structural faults."""
    fields = read_object(node, required=REQUIRED, optional=[name for name in OPTIONAL if name not in without])
    payload = fields.required_node("payload")
    return SubmitRequest(
        queue_id=fields.required_identity("queue_id"),
        handler=fields.required_string("handler"),
        handler_version=fields.required_string("handler_version"),
        payload_version=fields.required_string("payload_version"),
        payload=payload.raw,
        priority=fields.integer("priority"),
        available_at=fields.instant("available_at"),
        delay_ms=fields.integer("delay_ms"),
        expires_in_ms=fields.integer("expires_in_ms"),
        attempt_timeout_ms=fields.integer("attempt_timeout_ms"),
        retry=_read_retry(fields.object("retry", required=("mode",), optional=_RETRY_OPTIONAL)),
        resource_key=fields.string("resource_key"),
        parent_task_id=fields.identity("parent_task_id"),
        parent_fencing_token=fields.string("parent_fencing_token"),
        undo=bool(fields.boolean("undo")),
        restore_token=fields.string("restore_token"),
        fairness_key=fields.string("fairness_key"),
        debounce=read_debounce(fields),
        unique_key=fields.string("unique_key"),
        sensitive=fields.boolean("sensitive"),
        tags=_read_tags(fields),
        sequence_key=fields.string("sequence_key"),
        sequence_on_failure=fields.string("sequence_on_failure"),
        path=node.path,
        payload_digest=hashlib.sha256(canonical(payload)).digest(),
    )


def read_batch(document: JsonNode) -> list[tuple[str, SubmitRequest]]:
    """Parses `POST /v1/tasks:batch` into (idempotency key, request) pairs. Raises for structural faults."""
    items = read_object(document, required=("items",)).required_elements(
        "items", at_least=limits.BATCH_ITEMS_MIN, at_most=limits.BATCH_ITEMS_MAX
    )
    requests: list[tuple[str, SubmitRequest]] = []
    index_by_key: dict[str, int] = {}
    for index, item in enumerate(items):
        fields = read_object(item, required=("idempotency_key", "task"))
        key = fields.required_string("idempotency_key")
        field_path = fields.path("idempotency_key")
        if _KEY.fullmatch(key) is None:
            raise InvalidArgument.field(field_path, _KEY_RULE)
        if key in index_by_key:
            raise InvalidArgument.field(
                field_path, f"duplicates the key of items[{index_by_key[key]}]", first=index_by_key[key]
            )
        index_by_key[key] = index
        requests.append((key, read_task(fields.required_node("task"))))
    return requests


def check_idempotency_key(values: Sequence[str]) -> str:
    """Returns the one value of the `Idempotency-Key` header, quotes included. Raises InvalidArgument."""
    if len(values) != 1:
        raise InvalidArgument.field("Idempotency-Key", "is required" if not values else "must be sent exactly once")
    if _KEY.fullmatch(values[0]) is None:
        raise InvalidArgument.field("Idempotency-Key", _KEY_RULE)
    return values[0]


def semantic_fault(request: SubmitRequest, policy: Policy) -> OrbitError | None:
    """Returns one error with all invalid values of the request, in a namespace of that policy, or None."""
    if len(request.payload.encode("utf-8")) > limits.PAYLOAD_BYTES_MAX:
        field_path = child_path(request.path, "payload")
        rule = f"must be at most {limits.PAYLOAD_BYTES_MAX} bytes as sent"
        return PayloadTooLarge.about(field_path, rule, f"payload: {rule}", limit=limits.PAYLOAD_BYTES_MAX)
    faults = Faults(request.path)
    for name in ("handler", "handler_version", "payload_version", "resource_key", "fairness_key", "unique_key"):
        value: str | None = getattr(request, name)
        if value is not None and (reason := printable_fault(value, length_max=limits.NAME_LENGTH_MAX)):
            faults.add(name, reason)
    _check_tags(request.tags, faults)
    _check_sequence(request, faults)
    faults.range("priority", request.priority, *priority_range(policy))
    faults.range("delay_ms", request.delay_ms, 0, limits.HORIZON_MS_MAX)
    faults.range("expires_in_ms", request.expires_in_ms, 1, limits.HORIZON_MS_MAX)
    timeout_range = limits.ATTEMPT_TIMEOUT_MS_MIN, limits.ATTEMPT_TIMEOUT_MS_MAX
    faults.range("attempt_timeout_ms", request.attempt_timeout_ms, *timeout_range)

    # The next rules are about members that exclude or require each other.
    if request.available_at is not None and request.delay_ms is not None:
        faults.add("delay_ms", "must not be given together with available_at")
    if request.debounce is not None:
        check_debounce(request.debounce, faults.inside("debounce"))
        if request.available_at is not None or request.delay_ms is not None:
            faults.add("debounce", "must not be given together with available_at or delay_ms")
    if request.unique_key is not None and request.debounce is not None:
        faults.add("unique_key", "must not be given together with debounce")
    if request.unique_key is not None and request.parent_task_id is not None:
        faults.add("unique_key", "must not be given together with parent_task_id")
    if (request.parent_task_id is None) != (request.parent_fencing_token is None):
        missing = "parent_task_id" if request.parent_task_id is None else "parent_fencing_token"
        faults.add(missing, "parent_task_id and parent_fencing_token must be sent together")
    if request.undo and request.parent_task_id is None:
        faults.add("undo", "must be given together with parent_task_id")

    if request.restore_token is not None and RAISED_TOKEN.fullmatch(request.restore_token) is None:
        faults.add("restore_token", "must be the 16-digit fencing token of a task that runs after a restore")
    _check_retry(request.retry, faults.inside("retry"))
    return faults.refusal()


def time_fault(request: SubmitRequest, now_us: int, group: OpenGroup | None = None) -> InvalidArgument | None:
    """Returns the error in the times of a valid request, if it were accepted at `now_us` into this debounce group."""
    faults = Faults(request.path)
    if request.available_at is not None and request.available_at > now_us + limits.HORIZON_MS_MAX * US_PER_MS:
        faults.add("available_at", f"must be at most {limits.HORIZON_DAYS_MAX:,} days ahead")
    available_at, deadline_at = resolve_times(request, now_us, group)
    if deadline_at is not None and deadline_at <= available_at:
        faults.add("expires_in_ms", "must end after the task is available")
    return faults.refusal()


def resolve_times(
    request: SubmitRequest, now_us: int, group: OpenGroup | None = None, *, enqueued_at: int | None = None
) -> tuple[int, int | None]:
    """Returns `available_at` and `deadline_at` of the task, if it is accepted at `now_us`.

    A start in the past means now. `enqueued_at` is when the call was written to an outbox. If it is given, the delay
    and the expiry count from then, so the deadline may already have passed. `group` is the debounce group that the task
    joins, if there is one: the group's age can shorten the debounce wait.
    """
    called_at = time_of_call(now_us, enqueued_at)
    available_at = max(called_at + (request.delay_ms or 0) * US_PER_MS, now_us)
    if request.available_at is not None:
        available_at = max(request.available_at, now_us)
    if request.debounce is not None:
        outbox_ms = (now_us - called_at) // US_PER_MS
        # The time in the outbox counts toward the debounce wait, although a late call still waits briefly.
        wait_ms = remaining_wait_ms(request.debounce.wait_ms, outbox_ms=outbox_ms, expires_in_ms=request.expires_in_ms)
        available_at = due_at(replace(request.debounce, wait_ms=wait_ms), now_us, group)
    deadline_at = None if request.expires_in_ms is None else called_at + request.expires_in_ms * US_PER_MS
    return available_at, deadline_at


def time_of_call(now_us: int, enqueued_at: int | None) -> int:
    """Returns when a task that is accepted at `now_us` was requested. The clock of its sender may be ahead."""
    return now_us if enqueued_at is None else min(enqueued_at, now_us)


def unique_key_after_edit(key: str | None, payload: str, edited: str) -> str | None:
    """Returns the unique key for a copy of a task with the payload `edited`. That is None if the payload has changed.

    A key may be derived from the payload, such as "invoice-7". If the copy were edited to handle invoice 8 and kept the
    key, later calls for invoice 7 would join it, and their work would never be done.
    """
    if key is None:
        return None
    is_same_payload = canonical(parse_document(edited)) == canonical(parse_document(payload))
    return key if is_same_payload else None


def digest(request: SubmitRequest, policy: Policy) -> bytes:
    """Returns the SHA-256 (32 bytes) of the request's canonical form. Equivalent requests have the same digest."""
    normalized = _normalized(request, policy)
    return hashlib.sha256(_DIGEST_FORM + json.dumps(normalized, sort_keys=True).encode("ascii")).digest()


def call_digest(request: SubmitRequest, policy: Policy) -> str | None:
    """Returns a digest that hashes the call and each option separately (see `shared/call_digests.py`).

    Unlike `digest`, it shows which parts of two requests differ. It is None unless the request is the call of a Django
    task or an App task.
    """
    # Such a call is a JSON object with the member "kwargs". Testing the text first spares parsing most other payloads.
    if not request.payload.startswith("{") or '"kwargs"' not in request.payload:
        return None
    members = parse_document(request.payload).members()
    if not call_digests.is_call(members):
        return None
    payload = {name: canonical(node).decode() for name, node in members.items()}
    return call_digests.call_digest(_normalized(request, policy), payload)


def _normalized(request: SubmitRequest, policy: Policy) -> dict[str, object]:
    """Returns the members that digests cover, in a form that is equal for equivalent requests."""
    payload_digest = request.payload_digest or hashlib.sha256(canonical(parse_document(request.payload))).digest()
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
        "delay_ms": request.delay_ms or None,  # 0 is equivalent to an omitted delay
        "expires_in_ms": request.expires_in_ms,
        "attempt_timeout_ms": request.attempt_timeout_ms,
        "retry": [retry.mode, retry.max_attempts, retry.initial_backoff_ms, retry.max_backoff_ms, retry.multiplier],
        "resource_key": request.resource_key,
        "parent_task_id": request.parent_task_id,
    }
    # The following fields were added in later releases. They count only when set, so that older digests still match.
    if request.fairness_key is not None:
        normalized["fairness_key"] = request.fairness_key
    if request.debounce is not None:
        normalized["debounce"] = [request.debounce.key, request.debounce.wait_ms, request.debounce.max_wait_ms]
    if request.unique_key is not None:
        normalized["unique_key"] = request.unique_key
    if request.sensitive:
        normalized["sensitive"] = True
    if request.sequence_key is not None:
        normalized["sequence_key"] = request.sequence_key
    if request.sequence_on_failure not in (None, HALT):
        normalized["sequence_on_failure"] = request.sequence_on_failure
    return normalized


def priority_range(policy: Policy) -> tuple[int, int]:
    if policy == Policy.STRICT:
        return limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX
    return limits.AGED_PRIORITY_MIN, limits.AGED_PRIORITY_MAX


def _read_tags(fields: Fields) -> tuple[str, ...]:
    """Reads any number of tags, because too many must refuse only their own item of a batch."""
    return tuple(map(read_string, fields.elements("tags", at_most=sys.maxsize) or ()))


def _check_tags(tags: Sequence[str], faults: Faults) -> None:
    if len(tags) > TAGS_MAX:
        faults.add("tags", f"must have at most {TAGS_MAX} elements", maximum=TAGS_MAX)
        return
    for index, tag in enumerate(tags):
        if reason := printable_fault(tag, length_max=limits.NAME_LENGTH_MAX):
            faults.add("tags", f"element {index} {reason}")


def _check_sequence(request: SubmitRequest, faults: Faults) -> None:
    if request.sequence_on_failure not in (None, HALT, CONTINUE):
        faults.add("sequence_on_failure", "must be halt or continue", allowed=[HALT, CONTINUE])
    if request.sequence_key is None:
        if request.sequence_on_failure is not None:
            faults.add("sequence_on_failure", "must be given together with sequence_key")
    elif reason := printable_fault(request.sequence_key, length_max=limits.NAME_LENGTH_MAX):
        faults.add("sequence_key", reason)
    elif request.debounce is not None:
        faults.add("sequence_key", "must not be given together with debounce")


def _read_retry(fields: Fields | None) -> RetryPolicy:
    """Parses the `retry` member, and fills in the defaults of its mode."""
    if fields is None:
        return NEVER
    mode = fields.required_string("mode")
    numbers = {}
    for name in _RETRY_OPTIONAL:
        number = fields.integer(name)
        if number is not None:
            numbers[name] = number
    # ON_REQUEST has the same defaults as SAFE.
    with_defaults = NEVER if mode == RetryMode.NEVER else RetryPolicy.safe(**numbers)
    # Under NEVER, a given `max_attempts` is kept, so that `_check_retry` can refuse any value but 1.
    attempts = numbers.get("max_attempts", with_defaults.max_attempts)
    return RetryPolicy(
        mode,
        attempts,
        with_defaults.initial_backoff_ms,
        with_defaults.max_backoff_ms,
        with_defaults.multiplier,
        written=fields.names(),
    )


def _check_retry(retry: RetryPolicy, faults: Faults) -> None:
    if retry.mode == RetryMode.NEVER:
        for name in sorted(retry.written - {"mode", "max_attempts"}):
            faults.add(name, "must not be given with mode NEVER")
        faults.range("max_attempts", retry.max_attempts, 1, 1)
        return
    if retry.mode not in (RetryMode.SAFE, RetryMode.ON_REQUEST):
        faults.add("mode", "must be NEVER, SAFE or ON_REQUEST", allowed=RetryMode.values)
        return
    faults.range("max_attempts", retry.max_attempts, 1, limits.RETRY_ATTEMPTS_MAX)
    faults.range("initial_backoff_ms", retry.initial_backoff_ms, 0, limits.RETRY_BACKOFF_MS_MAX)
    faults.range("multiplier", retry.multiplier, limits.RETRY_MULTIPLIER_MIN, limits.RETRY_MULTIPLIER_MAX)
    # An initial backoff above the limit is reported already, and would leave `max_backoff_ms` no valid range.
    if retry.initial_backoff_ms <= limits.RETRY_BACKOFF_MS_MAX:
        lowest = max(retry.initial_backoff_ms, 0)
        faults.range("max_backoff_ms", retry.max_backoff_ms, lowest, limits.RETRY_BACKOFF_MS_MAX)
