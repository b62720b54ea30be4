"""The transactional outbox: a task exists if and only if the business transaction commits.

`enqueue()` of the `TASKS` backend writes here. A task without a function in this project is submitted by hand:

    with transaction.atomic():
        order.save()
        outbox.submit(f"order-{order.id}/invoice", SubmitTask(queue="reports", handler="invoice.render", payload=…))

`manage.py orbit` sends what was committed. The key makes it one task, however often the relay dies.
"""

import hashlib
import secrets
import time

from django.db import router, transaction
from django.utils import timezone

from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
from orbit_sdk.errors import InvalidRequest, OrbitError, WaitTimeout, api_error
from orbit_sdk.jsoncodec import InvalidJson, Numbers, decode, encode_text
from orbit_sdk.limits import PAYLOAD_BYTES_MAX
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.typed_json import read
from orbit_sdk.wire import check_key

POLL_SECONDS = 0.1  # while waiting for an entry to be sent


class OutboxConflict(OrbitError):
    """The outbox has this key with other content."""


def submit(key: str, task: SubmitTask, *, using: str | None = None) -> OutboxEntry:
    """Write a submission into the business's own transaction. The same key and content again is the same entry.

    Must be called inside `atomic()` on the database `using` (default: where the outbox is written). Relative times
    count from acceptance by Orbit, not from here. Raises TransactionManagementError outside a transaction,
    InvalidRequest for what Orbit could not take, OutboxConflict for a key with other content.
    """
    alias = using or router.db_for_write(OutboxEntry)
    if not transaction.get_connection(alias).in_atomic_block:
        raise transaction.TransactionManagementError(
            "outbox.submit() belongs into the transaction of the business that wants the task: use atomic()"
        )
    check_key(key)
    return add(key, task, using=alias)


def new_key() -> str:
    return f"django:{secrets.token_hex(16)}"


def add(key: str, task: SubmitTask, *, using: str | None = None, is_new: bool = False) -> OutboxEntry:
    """Write a submission into whatever transaction is open. `is_new`: nobody can have used the key before.

    Raises InvalidRequest and OutboxConflict.
    """
    entries = OutboxEntry.objects.using(using or router.db_for_write(OutboxEntry))
    request = encode_request(task)
    digest = _digest(key)
    known = None if is_new else entries.filter(key_digest=digest).first()
    if known is not None:
        if known.request != request:
            raise OutboxConflict(f"the key {key!r} stands in the outbox with other content")
        return known
    now = timezone.now()
    # Two transactions with one new key at the same time: the unique digest lets one of them through.
    return entries.create(
        key=key, key_digest=digest, request=request, next_attempt_at=now, created_at=now, updated_at=now
    )


def reference_of(key: str) -> str:
    """The project's id of a submission, derived from its key: it exists before Orbit has given the task an id."""
    return _digest(key)[:32]  # as long as an id of Orbit


def find(reference: str) -> OutboxEntry | None:
    """The entry whose key has this reference (see `reference_of`)."""
    # A range and no LIKE, which MariaDB would answer without the index.
    entries = OutboxEntry.objects.using(router.db_for_write(OutboxEntry))  # a replica may not have it yet
    return entries.filter(key_digest__gte=reference, key_digest__lt=f"{reference}g").first()


def wait_until_sent(reference: str, *, timeout: float | None) -> tuple[str, float | None]:
    """The task's id in Orbit, and what is left of `timeout` seconds.

    Raises WaitTimeout, ApiError if Orbit refused the entry, and TransactionManagementError inside a transaction: an
    entry is sent when that commits.
    """
    deadline = None if timeout is None else time.monotonic() + timeout
    while True:
        entry = find(reference)
        if entry is not None and entry.state == OutboxState.SENT:
            return entry.task_id, None if deadline is None else max(0.0, deadline - time.monotonic())
        if entry is not None and entry.state == OutboxState.REFUSED:
            raise api_error(code=entry.error_code, status=409, message=entry.error_message)
        if transaction.get_connection(router.db_for_write(OutboxEntry)).in_atomic_block:
            raise transaction.TransactionManagementError("the task is sent when this transaction commits")
        if deadline is not None and time.monotonic() >= deadline:
            raise WaitTimeout(reference, "in the outbox", timeout or 0.0, held_back_by="manage.py orbit")
        time.sleep(POLL_SECONDS)


def retry(entry: OutboxEntry) -> bool:
    """Send a REFUSED entry again, with its key and content unchanged. Returns whether it was still refused.

    For refusals whose cause was fixed elsewhere (a queue created, a right granted).
    """
    now = timezone.now()
    # The entry's own database: another one may have an entry with the same number.
    refused = OutboxEntry.objects.using(entry._state.db).filter(pk=entry.pk, state=OutboxState.REFUSED)
    return refused.update(state=OutboxState.PENDING, attempts=0, next_attempt_at=now, updated_at=now) == 1


def encode_request(task: SubmitTask) -> str:
    """The text that is stored. Raises InvalidRequest for what cannot be sent."""
    try:
        if len(encode_text(task.payload).encode()) > PAYLOAD_BYTES_MAX:
            raise InvalidRequest("task.payload", f"must be at most {PAYLOAD_BYTES_MAX} bytes")
        return encode_text(task.members())
    except InvalidJson as error:
        raise InvalidRequest("task", str(error)) from None


def decode_request(text: str) -> SubmitTask:
    """The reverse of `encode_request`. Numbers in the payload keep every digit."""
    payload = decode(text, numbers=Numbers.LITERAL)["payload"]
    task: SubmitTask = read(SubmitTask, {**decode(text), "payload": payload}, "task")
    return task


def _digest(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()
