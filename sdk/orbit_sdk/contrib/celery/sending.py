"""Turns a Celery message into a submission, and writes it to the outbox together with its delivery."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial

from celery import Celery
from django.db import transaction

from orbit_sdk.contrib.celery import beat, origins, statements, tenants, workflow_ids
from orbit_sdk.contrib.celery.errors import unsupported
from orbit_sdk.contrib.celery.messages import VERSION, Message, Secrecy, fits_orbit
from orbit_sdk.contrib.celery.models import Delivery
from orbit_sdk.contrib.celery.options import submission_options
from orbit_sdk.contrib.celery.priorities import orbit_level
from orbit_sdk.contrib.celery.project import celery_app, find_task, orbit_backend, warn_about_choice
from orbit_sdk.contrib.celery.reconnection import reconnecting
from orbit_sdk.contrib.celery.secrecy import classified, masking_errors_of
from orbit_sdk.contrib.celery.threads import outside_event_loop
from orbit_sdk.contrib.celery.transactions import note_sent
from orbit_sdk.contrib.django.defining.tenants import Scope
from orbit_sdk.contrib.django.outbox import batches, entries
from orbit_sdk.encoding.references import reference_of
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.shared.generated_keys import is_workflow_key, new_outbox_key
from orbit_sdk.tasks.parameters import parameters_of
from orbit_sdk.tasks.submission_rules import check_submission

# The follower first checks a delivery after this time.
FIRST_CHECK_SECONDS = 60.0


@dataclass(frozen=True)
class Outgoing:
    """A valid message that is not written yet."""

    message: Message
    key: str
    task: SubmitTask

    @property
    def due_at(self) -> float:
        return time.time() if self.task.available_at is None else self.task.available_at.timestamp()


_defer: ContextVar[Callable[[Outgoing], bool]] = ContextVar("orbit_celery_hold", default=lambda outgoing: False)


def send(message: Message, queue: str) -> None:
    """Validate the message and write it, in the current transaction if there is one. Raises ConfigError."""
    scope = tenants.current_scope()  # The project may keep its active tenant in this thread.
    prepare = partial(_prepare, tenants.marked(message, scope), queue, scope, workflow_ids.key_of(message))
    outgoing = outside_event_loop(partial(reconnecting, prepare))
    defer = _defer.get()
    is_deferred = defer(outgoing)
    if is_deferred:
        return
    first_try = partial(write, outgoing)
    later_try = partial(_write_if_missing, outgoing)
    write_with_retries = partial(beat.retrying, first_try, later_try)
    with masking_errors_of(outgoing.message):
        outside_event_loop(write_with_retries)


@contextmanager
def holding(defer: Callable[[Outgoing], bool]) -> Iterator[None]:
    """Offer each message that the block sends to `defer`. If that returns True, the caller must `write` it later."""
    reset_token = _defer.set(defer)
    try:
        yield
    finally:
        _defer.reset(reset_token)


def write(outgoing: Outgoing) -> None:
    """Insert the message's delivery and its outbox entry, in one transaction."""
    submission, reference = outgoing.task, reference_of(outgoing.key)
    # No attempt runs for a call that joins a task, so the follower checks its delivery at once.
    may_join = submission.unique_key is not None
    delivery = Delivery(
        reference=reference,
        id_digest=reference_of(outgoing.message.id),
        queue=submission.queue,
        origin_at=origins.current(),
        tenant=origins.tenant_for(outgoing.message.tenant),
        starts_at=outgoing.due_at,
        check_at=time.time() + (0 if may_join else FIRST_CHECK_SECONDS),
        is_urgent=may_join,
    )
    fits = fits_orbit(submission.payload)
    # The delivery keeps a copy of the message if Orbit may lack it: a joined task has another call's payload, a
    # sensitive payload is erased, and one that does not fit is replaced with a summary.
    if may_join or submission.sensitive or not fits:
        delivery.message = json.dumps(submission.payload)
    if not fits:
        submission = replace(submission, payload=outgoing.message.as_summary(reference))
    with transaction.atomic(using=entries.database(), savepoint=False):
        if is_workflow_key(outgoing.key):
            _, is_new = entries.get_or_add(outgoing.key, submission, backend=orbit_backend().alias)
            if not is_new:  # An earlier attempt of the workflow has sent it.
                return
            # The first delivery may have outlasted its pruned entry.
            Delivery.objects.using(entries.database()).bulk_create([delivery], ignore_conflicts=True)
        else:
            statements.insert(delivery)
            batches.add_new(outgoing.key, submission, backend=orbit_backend().alias)
    note_sent(outgoing.message.id)  # Waiting for its result before the commit will now raise an error.


def _write_if_missing(outgoing: Outgoing) -> None:
    """Write the message unless an earlier try did, whose commit may have worked before the connection was lost."""
    if entries.find(reference_of(outgoing.key)) is None:
        write(outgoing)


def _prepare(message: Message, queue: str, scope: Scope, workflow_key: str | None) -> Outgoing:
    """Classify and validate the message, and give it an idempotency key. Raises ConfigError."""
    if "orbit" in message.properties:
        raise unsupported("the option orbit in a call", "Set it in the task's decorator or in task_annotations")
    app = celery_app()
    # The ID alone will not do as a key: Celery runs a task again if its ID is reused.
    key = workflow_key or new_outbox_key(label=message.id)
    warn_about_choice(app)
    message = classified(app, message)
    with masking_errors_of(message):
        return Outgoing(message, key, scope.submission(_submission(app, message, queue, key)))


def _submission(app: Celery, message: Message, queue: str, key: str) -> SubmitTask:
    submission = SubmitTask(
        queue=queue,
        handler=message.task_name,
        handler_version=VERSION,
        payload=message.as_payload(reference_of(key)),
        priority=orbit_level(app, message.properties["priority"]),
        available_at=message.eta(app.timezone),
        sensitive=message.secrecy == Secrecy.SENSITIVE,
    )
    task = find_task(app, message.task_name)
    if task is not None:
        options = submission_options(task)
        if options.depends_on_arguments:
            args, kwargs, _ = message.as_kombu([message.content_type]).payload
            submission = options.apply(submission, args, kwargs, parameters_of(task.run, takes_context=False))
        else:
            submission = options.apply(submission, (), {})
    check_submission(submission)
    return tenants.within_tenant(submission, message, app)
