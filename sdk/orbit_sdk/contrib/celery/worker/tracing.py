"""Runs Celery's tracer so that a run's result, the tasks that follow it and its delivery commit together.

The tracer calls the function, sends the *successors* (a chain's next task and the callbacks), stores the result, and
calls the hooks. A crash between those steps could send a successor twice, or leave a task without its result. So
`Trace` defers the successors, and the task's *own* messages from `retry()` and `replace()`. At the tracer's call of the
result backend, it writes everything in one transaction. The hooks run only if that has committed.
"""

import abc
import enum
import logging
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from celery import states
from celery.exceptions import Reject, Retry, TaskError, TaskPredicate
from celery.utils.serialization import UnpickleableExceptionWrapper
from celery.worker.request import Request

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.broker import uses_orbit
from orbit_sdk.contrib.celery.models import Delivery, DeliveryState
from orbit_sdk.contrib.celery.options import CHORD_UNLOCK
from orbit_sdk.contrib.celery.outgoing import sending
from orbit_sdk.contrib.celery.outgoing.sending import Outgoing
from orbit_sdk.contrib.celery.storage.deliveries import Conclusion
from orbit_sdk.contrib.celery.storage.stages import REQUEUED_OUTCOME
from orbit_sdk.contrib.celery.worker import presence, requests, results
from orbit_sdk.contrib.celery.worker.commits import Commit
from orbit_sdk.worker.outcomes import Fail

_log = logging.getLogger("orbit_sdk.celery")
_BACKEND_METHODS = {"mark_as_done": states.SUCCESS, "mark_as_failure": states.FAILURE, "mark_as_retry": states.RETRY}


class PolicyRetry(Retry):
    """Shows a failure to Celery as a retry, because the task's retry policy in Orbit has attempts left."""


class _NotCommitted(BaseException):
    """Leaves the tracer after a commit that took no effect. The hooks then belong to whoever commits the outcome."""


class _Phase(enum.Enum):
    TRACER = enum.auto()  # before the function, or after it has raised an exception
    FUNCTION = enum.auto()
    RETURNED = enum.auto()  # The function has returned, so what the tracer sends now is a successor.
    COMMITTING = enum.auto()  # The commit is being written, or its errbacks are being called.
    COMMITTED = enum.auto()  # The conclusion is stored, so only hooks and signals remain.


class Trace(abc.ABC):
    """One run of the tracer. Its subclass `Run` calls the function, and `_KnownSuccess` supplies a stored result."""

    def __init__(self, request: Request, delivery: Delivery) -> None:
        self._request = request
        self._delivery = delivery
        self.retry_of: Fail | None = None  # the cause of a retry that the task has sent
        self._phase = _Phase.TRACER
        self._conclusion: Conclusion | None = None
        self._own: list[Outgoing] = []
        self._successors: list[Outgoing] = []
        # For each chord among the successors, the call that makes the result backend begin to count its members.
        self._chords: list[Callable[[], object]] = []
        self._started_at = time.time()
        self._hook_watch = ExitStack()  # has the context that `_watch_hooks` enters, until `run` returns

    def run(self, *, is_start: bool = True) -> Conclusion:
        """Run the tracer, and return the conclusion. `is_committed` then says whether it was stored.

        Without `is_start`, the hook `before_start` is skipped, as for a task whose result is already known.
        """
        methods = {name: partial(self._intercept_conclusion, state) for name, state in _BACKEND_METHODS.items()}
        backend_calls = internals.intercepting(
            self._request.task.backend, apply_chord=self._defer_chord, store_result=self._intercept_store, **methods
        )
        try:
            with sending.intercepted_by(self._defer_message), backend_calls, self._hook_watch:
                state, error = internals.run_tracer(self._request, self._call, is_start=is_start)
                if self._phase is not _Phase.COMMITTED:
                    self._end_without_backend(state, error)
        except _NotCommitted:
            pass  # `is_committed` tells the caller.
        except Exception, SystemExit:
            if not self.is_committed:
                raise
            _log.exception("A hook of task %s failed after its outcome was stored.", self._request.id)
        assert self._conclusion is not None
        return self._conclusion

    @property
    def is_committed(self) -> bool:
        return self._phase is _Phase.COMMITTED

    @abc.abstractmethod
    def _result_of(self, function: Callable[[], object]) -> object:
        """Make or replace the call of the task's function."""

    @abc.abstractmethod
    def _store_progress(self, state: str, store: Callable[[], object]) -> None:
        """Make or skip the tracer's write of STARTED or RETRY."""

    @abc.abstractmethod
    def _write(self, commit: Commit) -> bool:
        """Write the commit, and return whether it took effect."""

    def _write_own_messages(self) -> None:
        """Write the deferred retries and replacements now, for an atomic task that is about to commit."""
        own, self._own = self._own, []  # If one is refused, the task's failure must not send the others.
        for outgoing in own:
            sending.write([outgoing])

    def _call(self, function: Callable[[], object]) -> object:
        self._phase = _Phase.FUNCTION
        try:
            value = self._result_of(function)
        except BaseException as error:
            self._phase = _Phase.TRACER
            # After Retry, Ignore or Reject, the tracer may store no result. Its hooks then run before the commit.
            if isinstance(error, TaskPredicate):
                self._watch_hooks()
            raise
        self._phase = _Phase.RETURNED
        return value

    def _watch_hooks(self) -> None:
        """Time the hooks from now until `run` returns, so that slow ones are reported."""
        self._hook_watch.close()
        self._hook_watch.enter_context(
            presence.watching_hooks(self._request, self._delivery.reference, self._started_at)
        )

    def _defer_message(self, outgoing: Outgoing) -> bool:
        """Keep a successor or one of the task's own messages for the commit. Return False for any other message.

        `retry()` and `replace()` send a message and then raise an exception. If the task calls them inside
        `transaction.atomic()`, that exception would roll back a message that had been written at once.
        """
        if self._phase is _Phase.RETURNED:
            deferred = self._successors
        elif self._phase in (_Phase.TRACER, _Phase.FUNCTION) and self._is_own(outgoing):
            deferred = self._own
        else:
            return False
        # The ending task may still have its unique key, so Orbit would take a new call of it for a duplicate.
        if outgoing.task.handler == self._request.type:
            outgoing = replace(outgoing, task=replace(outgoing.task, unique_key=None))
        deferred.append(outgoing)
        return True

    def _defer_chord(self, apply_chord: Callable[..., object], *args: Any, **kwargs: Any) -> None:
        """Intercept `apply_chord`, which creates the backend's counter of a chord's members.

        For a successor, it is deferred until the commit, because django-celery-results cannot create a counter twice.
        """
        if self._phase is _Phase.RETURNED and uses_orbit(self._request.app):
            self._chords.append(partial(apply_chord, *args, **kwargs))
        else:
            apply_chord(*args, **kwargs)

    def _is_own(self, outgoing: Outgoing) -> bool:
        """Whether the message is the task's retry or replacement, or comes from `chord_unlock`.

        That task sends only its own retry, or what follows the chord.
        """
        return outgoing.message.continues(self._request.request_dict) or self._request.type == CHORD_UNLOCK

    def _intercept_store(
        self, method: Callable[..., object], task_id: str, result: object, state: str, *args: Any, **kwargs: Any
    ) -> object:
        store = partial(method, task_id, result, state, *args, **kwargs)
        if state not in (states.STARTED, states.RETRY) or self._phase is _Phase.FUNCTION:
            return store()
        self._store_progress(state, store)
        return result

    def _intercept_conclusion(self, state: str, method: Callable[..., object], *args: Any, **kwargs: Any) -> object:
        """Commit the conclusion that a call of the backend's `mark_as_…` stands for.

        Calls by the task's function, by the commit itself or about another task pass through.
        """
        store = partial(method, *args, **kwargs)
        if self._phase in (_Phase.FUNCTION, _Phase.COMMITTING):
            return store()
        # The tracer passes two positional arguments: the task's ID, and its value or exception.
        if len(args) < 2 or args[0] != self._request.id:
            return store()
        value_or_error = args[1]
        if self._phase is _Phase.COMMITTED:  # A hook has failed, which cannot change the outcome any more.
            return None
        if state == states.SUCCESS:
            self._end(Conclusion(DeliveryState.SUCCESS, results.stored(self._request, value_or_error)), store)
        elif state == states.FAILURE:
            self._end(requests.failure_of(value_or_error), store)
        else:
            self._end_with_retry(sys.exception(), store)
        return None

    def _end_without_backend(self, state: str | None, error: Exception) -> None:
        """Commit a run for which the tracer has called no `mark_as_…` method."""
        if state == states.RETRY:  # The task ignores its result.
            self._end_with_retry(error, _store_nothing)
        elif state in (states.IGNORED, None):
            # None means that the tracer has skipped the task, because of `worker_deduplicate_successful_tasks`.
            self._end(Conclusion(DeliveryState.IGNORED, results.IGNORED), _store_nothing)
        elif isinstance(error, Reject) and error.requeue and self._request.task.acks_late:
            self._end(Conclusion(DeliveryState.WAITING, REQUEUED_OUTCOME, due_at=time.time()), _store_nothing)
        else:
            self._fail(error)

    def _end_with_retry(self, retry: Any, store: Callable[[], object]) -> None:
        """Commit a retry. In the same queue it is a wait of the same task, so it starts only after this attempt."""
        sent_retry = self._last_retry()
        # A poll's retry is no failure to record.
        is_chord_poll = self._request.type == CHORD_UNLOCK and retry.exc is None
        if not is_chord_poll:
            self.retry_of = _cause_of(retry)
        if isinstance(retry, PolicyRetry):
            self._end(replace(requests.failure_of(retry.exc), state=DeliveryState.WAITING), store)
        elif sent_retry is None and uses_orbit(self._request.app):
            self._fail(TaskError("the task raised Retry without sending a retry. Call self.retry()"))
        elif sent_retry is None:
            self._end(Conclusion(DeliveryState.MOVED, "retried through another broker"), store)
        elif sent_retry.task.queue != self._delivery.queue:
            self._end(Conclusion(DeliveryState.MOVED, f"retried in the queue {sent_retry.task.queue}"), store)
        else:
            self._end(
                Conclusion(DeliveryState.WAITING, str(retry), retry=sent_retry.message, due_at=sent_retry.due_at), store
            )

    def _last_retry(self) -> Outgoing | None:
        for outgoing in reversed(self._own):
            if outgoing.message.id == str(self._request.id):
                return outgoing
        return None

    def _fail(self, error: Exception) -> None:
        """Commit a failure that the tracer has not handled, and call its hooks."""
        self._end(requests.failure_of(error), partial(requests.store_failure, self._request, error))
        requests.announce_failure(self._request, error)
        requests.log_failure_outside_tracer(self._request, error)

    def _end(self, conclusion: Conclusion, store: Callable[[], object]) -> None:
        """Commit the conclusion with the deferred messages. `store` writes Celery's result. Raises `_NotCommitted`."""
        successors, chords = (self._successors, self._chords) if conclusion.state is DeliveryState.SUCCESS else ([], [])
        # A retry in the same queue is stored in the delivery, and is not sent as a new task.
        messages = [outgoing for outgoing in (*self._own, *successors) if outgoing.message is not conclusion.retry]
        commit = Commit(self._request, self._delivery, conclusion, store, messages, chords)
        self._conclusion, self._phase = conclusion, _Phase.COMMITTING
        try:
            is_committed = self._write(commit)
            if is_committed and commit.is_followed_by_hooks:  # A watch costs a message to the worker.
                self._watch_hooks()
                commit.call_errbacks()
        finally:
            self._phase = _Phase.TRACER
        if not is_committed:
            raise _NotCommitted
        self._phase = _Phase.COMMITTED


def _store_nothing() -> None:
    """Leave Celery's result as it is."""


def _cause_of(retry: Retry) -> Fail:
    """Return as a Fail the exception that the task has passed to `retry()`, or else the one that it was handling."""
    cause = retry.exc if isinstance(retry.exc, BaseException) else retry
    is_stand_in = isinstance(cause, Retry | UnpickleableExceptionWrapper)  # Neither is the task's original exception.
    if is_stand_in and retry.__context__ is not None:
        cause = retry.__context__
    failure = requests.failure_of(cause).outcome
    if cause.__traceback__ is None:  # It was never raised, so the traceback of Retry shows where the task was.
        failure["details"] = requests.failure_of(retry).outcome["details"]
    return Fail(**failure)
