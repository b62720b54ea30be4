"""Recognizes a repeated submission by its idempotency key.

A submission with other content is a conflict. `judge` then says whether it is still the same call, by the record's
`call_digest` (`contract/calls.py`) or else by its task.

A request waits for an uncommitted one with the same key. Otherwise a repeat could find no record and be refused,
although the first request then commits.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from tasks_app.contract.calls import Call, compare, is_derived
from tasks_app.contract.idempotency_keys import is_generated_key, is_workflow_key
from tasks_app.databases import dialect
from tasks_app.databases.columns import RECORD_COLUMNS
from tasks_app.databases.dialect import Preparable, Query
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.core.submission.values import Receipt, Submission
from tasks_app.domain.tenants.credentials import Principal, authorize
from tasks_app.instants import format_rfc3339
from tasks_app.limits import AGED_PRIORITY_MIN, STRICT_PRIORITY_MAX, STRICT_PRIORITY_MIN
from tasks_app.models import AuditEntry, IdempotencyRecord, Operation, Task
from tasks_app.rules import submission_request
from tasks_app.rules.submission_request import SubmitRequest
from tasks_app.states import Action, Policy

INSERT_COLUMNS: Final = (*RECORD_COLUMNS, "call_digest")
_LEVELS: Final = range(STRICT_PRIORITY_MIN, STRICT_PRIORITY_MAX + 1)
_NEGATIVE_LEVELS: Final = range(STRICT_PRIORITY_MIN, AGED_PRIORITY_MIN)


class Record(NamedTuple):
    key: str
    digest: bytes
    task_id: str
    queue_id: str
    created_at: int
    call_digest: str | None


class Verdict(NamedTuple):
    is_same_call: bool
    different_options: list[str] | None = None  # None if it is another call, or if they are not known


_OTHER_CALL: Final = Verdict(is_same_call=False)


def receipt_of(principal: Principal, record: Record, digest: bytes) -> Receipt | None:
    """Returns the receipt for a duplicate, or None if the digests conflict."""
    if bytes(record.digest) != digest:
        return None
    principal.require_queue(record.queue_id)
    return Receipt(record.task_id, record.queue_id, record.created_at, deduplicated=True)


def comparable_digest(tx: Tx, principal: Principal, record: Record, submission: Submission) -> bytes:
    """Returns the digest to compare with the record's: the submission's own, or that of an equivalent request.

    A true repeat can have another digest than the first request, which must not count as a conflict:

    - The stored task has another unique key that was derived from the same arguments.
    - The request has no priority. Its digest then depends on the namespace's priority policy, which has changed.
    - A child had a negative priority, which the policy now refuses, so its parent has chosen another.
    - A workflow repeats a call, whose key alone says which call it is.
    - The call was canceled unsent, and its record is from before 2.0 (`_as_stored_cancel`).
    """
    request = submission.request
    digest = submission.digest
    recorded = bytes(record.digest)
    if is_workflow_key(submission.key):
        return recorded
    if digest != recorded and is_derived(request.unique_key):
        (first_key,) = tx.row("SELECT unique_key FROM orbit_task WHERE task_id = %s", [record.task_id]) or (None,)
        if is_derived(first_key):
            request = replace(request, unique_key=first_key)
            digest = submission_request.digest(request, principal.policy)
    if digest != recorded and request.priority is None:
        other = Policy.STRICT if principal.policy is Policy.AGED else Policy.AGED
        if submission_request.digest(request, other) == recorded and _has_policy_changed(principal, record):
            return recorded
    is_aged_child = request.parent_task_id is not None and principal.policy is Policy.AGED
    if digest != recorded and is_aged_child and _is_recorded_at(_NEGATIVE_LEVELS, record, request, Policy.AGED):
        return recorded
    if digest != recorded and submission_request.digest(_as_stored_cancel(request), principal.policy) == recorded:
        return recorded
    return digest


def _as_stored_cancel(call: SubmitRequest) -> SubmitRequest:
    """Returns the form whose digest a release before 2.0 has stored for a call that was canceled unsent."""
    day_ms = 86_400_000
    return replace(call, available_at=None, debounce=None, delay_ms=day_ms, expires_in_ms=day_ms + 1)


def _has_policy_changed(principal: Principal, since: Record) -> bool:
    changes = AuditEntry.objects.filter(object_id=principal.namespace_id, action="namespace.set")
    return changes.filter(created_at__gte=since.created_at, data__contains='"policy"').exists()


def _is_recorded_at(levels: range, record: Record, request: SubmitRequest, policy: Policy) -> bool:
    forms = (replace(request, priority=level) for level in levels)
    return any(submission_request.digest(form, policy) == bytes(record.digest) for form in forms)


def call_digest_of(submission: Submission, policy: Policy) -> str | None:
    call = _call_of(submission, policy)
    return None if call is None else call.digest()


def _call_of(submission: Submission, policy: Policy) -> Call | None:
    """Returns None if the key is not one that a caller chose for a submission."""
    if submission.operation is not Operation.TASK_SUBMIT or submission.request.parent_task_id is not None:
        return None
    if is_generated_key(submission.key):
        return None
    return submission_request.call_of(submission.request, policy)


def conflict_details(principal: Principal, record: Record, submission: Submission) -> dict[str, Any]:
    """Returns the details for an idempotency conflict."""
    if not principal.in_scope(record.queue_id):
        return {}
    details: dict[str, Any] = {"task_id": record.task_id}
    verdict = judge(record, submission, principal.policy)
    if verdict.is_same_call:
        details.update(same_call=True, queue_id=record.queue_id, created_at=format_rfc3339(record.created_at))
    if verdict.different_options is not None:
        details.update(different_options=verdict.different_options)
    return details


def judge(record: Record, submission: Submission, policy: Policy) -> Verdict:
    """Compares a child, or the call of a Django task or an App task, with the first use of its key."""
    request, call = submission.request, _call_of(submission, policy)
    if call is not None and record.call_digest is not None:
        different = compare(record.call_digest, call, request.aliases)
        return _OTHER_CALL if different.identity else Verdict(True, different.options)
    is_child = request.parent_task_id is not None
    if record.call_digest is None and (call is not None or is_child):
        return _judge_by_task(record, request, policy)
    return _OTHER_CALL


def _judge_by_task(record: Record, request: SubmitRequest, policy: Policy) -> Verdict:
    task = Task.objects.filter(pk=record.task_id, erased_at=None)
    row = task.values_list("handler__handler", "handler__handler_version", "payload_version", "payload").first()
    if row is None:
        return _OTHER_CALL
    handler, _, _, payload = row
    repeat = Call.of_task(request.handler, request.handler_version, request.payload_version, request.payload)
    different = compare(Call.of_task(*row), repeat, request.aliases)
    if different.identity:
        return _OTHER_CALL
    # A task's row does not show the start time and options as they were sent. Only the digest can confirm them.
    as_first = replace(
        request, handler=handler, payload=payload, payload_digest=submission_request.digest_of_payload(payload)
    )
    is_confirmed = submission_request.digest(as_first, policy) == bytes(record.digest)
    has_django_priority = repeat.options["priority"] is not None  # That one counts, and not the level derived from it.
    if has_django_priority and not is_confirmed:
        is_confirmed = _is_recorded_at(_LEVELS, record, as_first, policy)
    return Verdict(True, different.options if is_confirmed else None)


def find_receipt(
    principal: Principal, *, operation: Operation, action: Action, key: str, digest: bytes
) -> Receipt | None:
    """Returns the receipt of an earlier request with this key and digest, if there is one.

    It needs no `Submission`, because a repeated replay cannot build one if its original was pruned.
    """

    def run(tx: Tx) -> Receipt | None:
        caller = authorize(tx, principal, action)
        lock_key(tx, caller.namespace_id, operation, key)
        row = tx.row(*records_query(tx, caller.namespace_id, operation, [key]))
        return None if row is None else receipt_of(caller, Record._make(row), digest)

    return run_transaction(run)


def records_query(tx: Tx, namespace_id: str, operation: Operation, keys: Sequence[str]) -> Query:
    """Returns the locking read of the keys' records. Send `lock_queries` first."""
    # A locking read through any other index would also wait for the locks of unrelated keys.
    index = tx.dialect.force_unique_index("idempotency_key_unique")
    sql = (
        "SELECT idempotency_key, digest, task_id, queue_id, created_at, call_digest"
        f" FROM orbit_idempotency_record{index}"
        f" WHERE namespace_id = %s AND operation = %s AND idempotency_key IN ({dialect.placeholders(keys)})"
        f"{tx.dialect.for_update()}"
    )
    return Preparable(sql), [namespace_id, operation.value, *keys]


def any_committed(tx: Tx, namespace_id: str, submissions: Sequence[Submission]) -> bool:
    """Whether any of the keys has gained a record since `records_query`, which locks no absent key."""
    if not submissions or tx.dialect.has_single_writer:
        return False
    records = IdempotencyRecord.objects.filter(namespace_id=namespace_id, operation=submissions[0].operation)
    return records.filter(idempotency_key__in=[submission.key for submission in submissions]).exists()


def lock_queries(tx: Tx, namespace_id: str, operation: Operation, keys: Iterable[str]) -> list[Query]:
    """Returns the queries that must precede the locking read of these keys' records. Some engines need none."""
    return tx.dialect.key_locks([f"{namespace_id} {operation.value} {key}" for key in keys])


def lock_key(tx: Tx, namespace_id: str, operation: Operation, key: str) -> None:
    tx.script(lock_queries(tx, namespace_id, operation, [key]))
