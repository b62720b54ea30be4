"""Stores how a run ended, in one transaction: the delivery's state, the result and the messages that follow.

An attempt and the synchronizer may try to end the same delivery at once. So the transaction first updates the delivery
if it is unchanged, and only the process that succeeds continues.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field

from celery import Task
from celery.backends.base import DisabledBackend
from celery.worker.request import Request
from django.db import connections, transaction

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.models import Delivery, DeliveryState
from orbit_sdk.contrib.celery.outgoing import sending
from orbit_sdk.contrib.celery.storage import deliveries, revocations
from orbit_sdk.contrib.celery.storage.deliveries import Conclusion
from orbit_sdk.contrib.celery.storage.statements import read_committed
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.worker.databases.guard import own_statements, project_statements

_log = logging.getLogger("orbit_sdk.celery")


@dataclass
class Commit:
    """Call `call_errbacks` after a successful `write`."""

    request: Request
    delivery: Delivery
    conclusion: Conclusion
    store_result: Callable[[], object]
    messages: Sequence[sending.Outgoing] = ()
    # Each function creates the result backend's counter for a new chord.
    chord_counters: Sequence[Callable[[], object]] = ()
    _errbacks: list[Callable[[], object]] = field(default_factory=list, init=False)

    def write(self) -> bool:
        """Return False, and write nothing, if the delivery has changed. After an error, this can be called again."""
        with own_statements(), nullcontext() if self._is_one_statement else read_committed():
            if not deliveries.end(self.delivery, self.conclusion):
                return False
            with (
                internals.deferring_errbacks(self.request.task.backend, _send_errbacks) as self._errbacks,
                protecting_transaction(),
                sending.continuing(self.delivery),
            ):
                self._tell_celery()
        return True

    @property
    def is_followed_by_hooks(self) -> bool:
        """Whether hooks, receivers or errbacks may run after a successful `write`."""
        has_succeeded = self.conclusion.state is DeliveryState.SUCCESS
        return not has_succeeded or bool(self._errbacks) or internals.has_success_hooks(self.request.task)

    def call_errbacks(self) -> None:
        """Call the errbacks that Celery runs directly, which `write` has kept out of its transaction."""
        for errback in self._errbacks:
            call_hook(errback)

    def _tell_celery(self) -> None:
        # If this replaces a success, the old result is deleted, because most backends refuse to overwrite one.
        if self.delivery.state == DeliveryState.SUCCESS:
            forget_result(self.request.task, self.request.id)
        if self.conclusion.state in (DeliveryState.FAILURE, DeliveryState.REVOKED):
            self._forget_revoked_members()
        for create_counter in self.chord_counters:
            create_counter()
        sending.write(self.messages)
        self.store_result()

    def _forget_revoked_members(self) -> None:
        """Delete the REVOKED results of the chain's later steps that are members of a chord.

        `revoke()` stores such a result before the step is sent. If the result stayed, Celery would conclude that the
        chord has already counted the step, and would not count it now.
        """
        for step in self.request.request_dict.get("chain") or ():
            options = step["options"]
            if options.get("chord") and revocations.find(options.get("task_id"), self.delivery.tenant):
                forget_result(self.request.task, options["task_id"])

    @property
    def _is_one_statement(self) -> bool:
        """Whether the update of the delivery is the only write, so that it needs no transaction."""
        request = self.request
        if self.conclusion.state is not DeliveryState.SUCCESS or self.messages or self.chord_counters:
            return False
        is_ignored = request.task.ignore_result and internals.ignores_result(request)
        has_no_result = is_ignored or isinstance(request.task.backend, DisabledBackend)
        return has_no_result and not request.request_dict.get("chord")


@contextmanager
def protecting_transaction() -> Iterator[None]:
    """Keep Celery's code in the block from undoing the open transaction unnoticed."""
    connection = connections[entries.database()]
    # A result backend that calls `close_old_connections()` would undo the transaction on every try.
    with internals.replaced(connection, close=lambda: None):
        yield
    connection.validate_no_broken_transaction()  # Celery catches some database errors.


def _send_errbacks(send: Callable[..., object], *args: object, **kwargs: object) -> None:
    """Send the errbacks that run as tasks. They get a savepoint, because an invalid one must not undo the outcome."""
    try:
        with transaction.atomic(using=entries.database()):
            send(*args, **kwargs)
    except Exception:
        _log.exception("An errback cannot be sent.")


def call_hook(hook: Callable[..., object], *args: object, **kwargs: object) -> None:
    """Call the project's code after a commit, and log its errors, which can no longer change the outcome."""
    try:
        with project_statements():
            hook(*args, **kwargs)
    except Exception, SystemExit:
        _log.exception("A hook or errback failed after its task's outcome was stored.")


def forget_result(task: Task, celery_id: str) -> None:
    with suppress(NotImplementedError):  # The project has no result backend.
        task.backend.forget(celery_id)
