"""Turns a Celery message into a submission, and writes it to the outbox together with its delivery.

A *workflow key* is the idempotency key of a message that one of Orbit's workflows sends. It is the same in every
attempt (see `workflow_ids.py`), so its entry may exist already. Every other message gets a new key.
"""

import json
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import batched, groupby
from typing import Any

from celery import Celery, Task
from django.db import Error as DatabaseError
from django.db import connections, transaction

from orbit_sdk.contract.idempotency_keys import is_workflow_key, new_outbox_key
from orbit_sdk.contrib.celery import tenants, unsupported
from orbit_sdk.contrib.celery.connections import call_anywhere, outside_event_loop
from orbit_sdk.contrib.celery.messages import VERSION, Message, Secrecy, fits_orbit
from orbit_sdk.contrib.celery.models import Delivery
from orbit_sdk.contrib.celery.options import option_sources, submission_options
from orbit_sdk.contrib.celery.outgoing import beat, workflow_ids
from orbit_sdk.contrib.celery.outgoing.priorities import orbit_level
from orbit_sdk.contrib.celery.outgoing.secrecy import classified, masking_errors_of
from orbit_sdk.contrib.celery.outgoing.transactions import note_sent
from orbit_sdk.contrib.celery.project import celery_app, find_task, orbit_backend, warn_about_choice
from orbit_sdk.contrib.celery.storage import statements
from orbit_sdk.contrib.django.defining.tenants import Scope
from orbit_sdk.contrib.django.outbox import batches, entries
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.parameters import parameters_of
from orbit_sdk.tasks.submission_rules import check_submission
from orbit_sdk.worker.internals.django import open_blocks

_log = logging.getLogger("orbit_sdk.celery")
FIRST_CHECK_SECONDS = 60.0  # until a delivery is first compared with its task
BATCH_MAX = 100  # deliveries in one statement
BATCH_SECONDS = 0.1  # between two writes of a group's members

# The delivery whose canvas the current messages continue (see `continuing`).
_continued: ContextVar[Delivery | None] = ContextVar("orbit_celery_continued", default=None)


@dataclass(frozen=True)
class Outgoing:
    """A valid message that is not written yet."""

    message: Message
    key: str
    task: SubmitTask

    @property
    def due_at(self) -> float:
        return statements.FromNow() if self.task.available_at is None else self.task.available_at.timestamp()

    @cached_property
    def fits_payload(self) -> bool:
        return fits_orbit(self.task.payload)

    @property
    def needs_copy(self) -> bool:
        """Whether Orbit may lack the message, so that the delivery must store it.

        A joined task has another call's payload, a sensitive payload is erased, and a large one becomes a summary.
        """
        return self.task.unique_key is not None or bool(self.task.sensitive) or not self.fits_payload

    @property
    def is_batchable(self) -> bool:
        return not self.needs_copy and not is_workflow_key(self.key)


class _GroupBatch:
    """Collects the members of a group, and writes them in order.

    The project's receivers of publish signals run meanwhile, and may open a transaction or send a task of their own.
    """

    def __init__(self) -> None:
        self._blocks = _open_blocks()
        self._pending: list[Outgoing] = []
        self._write_at = time.monotonic() + BATCH_SECONDS

    @property
    def is_usable(self) -> bool:
        """False in an atomic block opened after the group's call, whose rollback must not undo earlier members."""
        return _open_blocks() == self._blocks

    def add(self, outgoing: Outgoing) -> None:
        self._pending.append(outgoing)
        # Only the members of a group have this header. Any other message is written at once.
        may_wait = outgoing.message.headers.get("group") and outgoing.is_batchable
        if not may_wait or time.monotonic() >= self._write_at:
            self.flush()

    def flush(self) -> None:
        pending, self._pending = self._pending, []
        if pending:
            _write_with_retries(pending)
        self._write_at = time.monotonic() + BATCH_SECONDS


_defer: ContextVar[Callable[[Outgoing], bool] | None] = ContextVar("orbit_celery_defer", default=None)
_batch: ContextVar[_GroupBatch | None] = ContextVar("orbit_celery_batch", default=None)


def send(message: Message, queue: str) -> None:
    """Write the message in the current transaction, if there is one. Raises ConfigError."""
    scope = tenants.current_scope()  # The project may keep its active tenant in this thread.
    # The message records its tenant, so that the worker can activate it.
    prepare = partial(_prepare, tenants.marked(message, scope), queue, scope, workflow_ids.key_of(message))
    outgoing = call_anywhere(prepare)  # It may make queries, which Django forbids in an event loop.
    defer = _defer.get()
    is_deferred = defer is not None and defer(outgoing)
    if is_deferred:
        return
    with masking_errors_of(outgoing.message):
        if batch := _usable_batch():
            batch.add(outgoing)
        else:
            _write_with_retries([outgoing])


def intercepted_by(defer: Callable[[Outgoing], bool]) -> AbstractContextManager[object]:
    """Offer each message that the block sends to `defer`. If that returns True, the caller must `write` it later.

    The worker uses this to commit a task's retry, or the next task of its chain, together with its result.
    """
    return _defer.set(defer)


def may_be_deferred() -> bool:
    """Whether a message may be written later. In a transaction, which an error may have broken, it must not."""
    return _defer.get() is not None and not connections[entries.database()].in_atomic_block


@contextmanager
def batching_members() -> Iterator[None]:
    """Write the members of a group that the block sends together, instead of in a transaction each."""
    if outer := _usable_batch():
        outer.flush()
    batch = _GroupBatch()
    try:
        with _batch.set(batch):
            yield
    except Exception:
        try:
            batch.flush()  # Celery has announced these members as sent.
        except DatabaseError as error:  # The first error may have broken the transaction, and the caller needs it.
            _log.warning("The members of a group that precede an error cannot be sent: %s", error)
        raise
    batch.flush()


def _usable_batch() -> _GroupBatch | None:
    batch = _batch.get()
    return batch if batch is not None and batch.is_usable else None


def _open_blocks() -> list[object]:
    return open_blocks(connections[entries.database()])


def _write_with_retries(messages: Sequence[Outgoing]) -> None:
    def write_if_missing() -> None:
        # The first try may have committed before its connection was lost.
        if entries.find(reference_of(messages[0].key)) is None:
            write(messages)

    # `retrying` calls the first function, and after a lost connection the second. It serves every sender, but only in
    # Celery beat does it wait for an outage to end.
    outside_event_loop(partial(beat.retrying, partial(write, messages), write_if_missing))


def write(messages: Sequence[Outgoing]) -> None:
    """Insert the deliveries and the outbox entries of the messages, all or none."""
    with transaction.atomic(using=entries.database(), savepoint=False) if len(messages) > 1 else nullcontext():
        for is_batchable, similar in groupby(messages, key=lambda outgoing: outgoing.is_batchable):
            for part in batched(similar, BATCH_MAX if is_batchable else 1, strict=False):
                if len(part) == 1:
                    _insert_one(part[0])
                else:
                    _insert_many(part)


def _insert_one(outgoing: Outgoing) -> None:
    submission, delivery, backend = outgoing.task, _delivery_for(outgoing), orbit_backend().alias
    if not outgoing.fits_payload:
        submission = replace(submission, payload=outgoing.message.as_summary(delivery["reference"]))
    if is_workflow_key(outgoing.key):
        with transaction.atomic(using=entries.database(), savepoint=False):
            _, is_new = entries.get_or_add(outgoing.key, submission, backend=backend)
            if not is_new:  # An earlier attempt of the workflow has sent it.
                return
            # An earlier attempt's delivery may remain although its entry was pruned.
            Delivery.objects.bulk_create([Delivery(**delivery)], ignore_conflicts=True)
    else:
        insert_delivery = statements.insert_statement([delivery])
        batches.add_new(outgoing.key, submission, backend=backend, together_with=insert_delivery)
    note_sent(outgoing.message.id)


def _insert_many(messages: Sequence[Outgoing]) -> None:
    statements.insert([_delivery_for(outgoing) for outgoing in messages])
    new_entries = [batches.new_entry(outgoing.key, outgoing.task) for outgoing in messages]
    batches.add_many(new_entries, backend=orbit_backend().alias)
    for outgoing in messages:
        note_sent(outgoing.message.id)


def _delivery_for(outgoing: Outgoing) -> dict[str, Any]:
    """Return the fields of the message's delivery. A model instance would be slow."""
    # No attempt runs for a call that joins a task, so its delivery is checked at once.
    may_join = outgoing.task.unique_key is not None
    previous, tenant = _continued.get(), outgoing.message.tenant
    if not tenant and previous is not None and previous.tenant is None:
        tenant = None  # The steps of a canvas whose tenant is unknown stay unknown.
    return {
        "reference": reference_of(outgoing.key),
        "id_digest": reference_of(outgoing.message.id),
        "queue": outgoing.task.queue,
        "message": json.dumps(outgoing.task.payload) if outgoing.needs_copy else None,
        "origin_at": statements.FromNow() if previous is None else previous.origin_at,
        "tenant": tenant,
        "starts_at": outgoing.due_at,
        "check_at": statements.FromNow(0.0 if may_join else FIRST_CHECK_SECONDS),
        "is_urgent": may_join,  # The synchronizer checks urgent deliveries first.
    }


def _prepare(message: Message, queue: str, scope: Scope, workflow_key: str | None) -> Outgoing:
    if "orbit" in message.properties:
        raise unsupported("the option orbit in a call", "Set it in the task's decorator or in task_annotations")
    app = celery_app()
    # The ID alone will not do as a key: Celery runs a task again if its ID is reused.
    key = workflow_key or new_outbox_key(label=message.id)
    warn_about_choice(app)  # The project may have several Celery apps.
    message = classified(app, message)  # This notes whether its arguments are secret.
    with masking_errors_of(message):
        # `scope` adds the tenant from CURRENT_TENANT to the keys and tags.
        return Outgoing(message, key, scope.submission(_submission(app, message, queue, key)))


def _submission(app: Celery, message: Message, queue: str, key: str) -> SubmitTask:
    payload = message.as_payload(reference_of(key))
    base = SubmitTask(
        queue=queue,
        handler=message.task_name,
        handler_version=VERSION,
        payload=None,
        priority=orbit_level(app, message.properties["priority"]),
        available_at=message.eta(app.timezone),
        sensitive=message.secrecy == Secrecy.SENSITIVE,
    )
    task = find_task(app, message.task_name)
    if task is None:
        check_submission(base)
    template = base if task is None else _with_options(base, task, message)
    # A tenant can also be named in the message's headers, and then becomes part of the unique key.
    return tenants.within_tenant(replace(template, payload=payload), message, app)


def _with_options(base: SubmitTask, task: Task, message: Message) -> SubmitTask:
    """Apply the task's options, and check the result. The task keeps the latest one that can serve its next call."""
    sources = (base, option_sources(task))
    latest: tuple[object, SubmitTask] | None = vars(task).get("orbit_latest_template")
    if latest is not None and latest[0] == sources:
        return latest[1]
    options = submission_options(task)
    if options.depends_on_arguments:
        args, kwargs, _ = message.as_kombu([message.content_type]).payload
        template = options.apply(base, args, kwargs, parameters_of(task.run, takes_context=False))
    else:
        template = options.apply(base, (), {})
    check_submission(template)
    if not options.depends_on_arguments and base.available_at is None:  # A start time is checked against the clock.
        vars(task)["orbit_latest_template"] = sources, template
    return template


def continuing(delivery: Delivery) -> AbstractContextManager[object]:
    """Make the messages that the block writes belong to the canvas of `delivery`.

    They get its `origin_at`, the time at which the canvas was first sent. A revocation that had not expired by then
    applies to all the steps, however late they are sent.
    """
    return _continued.set(delivery)
