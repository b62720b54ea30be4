"""Runs one attempt of a Celery task, and turns its conclusion into what the worker reports to Orbit.

The attempt first records itself in the delivery, so that no earlier attempt can store an outcome. Raising `Suspended`
makes Orbit run the task again later.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime
from functools import partial
from typing import Any, NoReturn

from celery import Task, signals
from celery.exceptions import Ignore, TaskPredicate
from celery.worker.request import Request
from django.core.cache import close_caches
from django.db import DataError, connections, transaction
from kombu.exceptions import EncodeError

from orbit_sdk.contrib.celery import internals, tenants
from orbit_sdk.contrib.celery.messages import reference_in
from orbit_sdk.contrib.celery.models import UNFINISHED, Delivery, DeliveryState
from orbit_sdk.contrib.celery.options import CHORD_UNLOCK, has_safe_policy
from orbit_sdk.contrib.celery.outgoing import sending
from orbit_sdk.contrib.celery.storage import deliveries, revocations
from orbit_sdk.contrib.celery.storage.deliveries import Conclusion
from orbit_sdk.contrib.celery.worker import lost_attempts, rate_limits, requests, results, time_limits
from orbit_sdk.contrib.celery.worker.bootsteps import Consumer
from orbit_sdk.contrib.celery.worker.commits import Commit
from orbit_sdk.contrib.celery.worker.concealing import concealing
from orbit_sdk.contrib.celery.worker.tracing import PolicyRetry, Trace
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.sharing.pooling import release_connections
from orbit_sdk.encoding.jsoncodec import decode, encode_text
from orbit_sdk.encoding.text_forms import format_instant
from orbit_sdk.errors import OrbitError, PermissionDenied
from orbit_sdk.tasks.controls import DirectControl
from orbit_sdk.tasks.database_waits import may_repeat_atomic, wait_after_error
from orbit_sdk.tasks.execution import HandlerFunction, reconciler
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.worker.databases.django_connections import borrowed_blocks, reset_connections
from orbit_sdk.worker.databases.guard import own_statements, waiting_for_database
from orbit_sdk.worker.handling.atomic import postponed, run_atomic_task
from orbit_sdk.worker.handling.context import AttemptState, Context
from orbit_sdk.worker.outcomes import Fail, Suspended, Unknown

COMMIT_PAUSES = (0.0, 0.1, 1.0, 3.0, 5.0, 10.0)  # in seconds, before each try to store an outcome
CANNOT_BE_STORED = (EncodeError, DataError, TypeError, ValueError)


def run_attempt(task: Task, options: TaskOptions, ctx: Context, payload: Any) -> object:
    """Run the task, unless an earlier attempt has stored a conclusion. Return or raise as `_report` does."""
    with _waiting_out_errors(ctx):
        try:
            delivery = _start_delivery(task, ctx, payload)
        except Fail as failure:  # Without a delivery, the synchronizer would never log this failure.
            if not failure.retryable:
                requests.log_failure_without_result(task.name, ctx.task.task_id, failure.message)
            raise
    if delivery.state not in UNFINISHED:  # An earlier attempt lost its worker after the commit.
        return _report(ctx, deliveries.conclusion_of(delivery))
    request = requests.request_for(task, delivery, deliveries.message_of(delivery, payload))
    with concealing(request), tenants.activated(request, ctx):
        return _run_request(ctx, options, request, delivery)


def _run_request(ctx: Context, options: TaskOptions, request: Request, delivery: Delivery) -> object:
    task = request.task
    with _waiting_out_errors(ctx):
        conclusion = _discard_if_revoked(ctx, request, delivery)
        if conclusion is None:
            conclusion = lost_attempts.fail_after_last_retry(ctx, request, delivery)
        if conclusion is None:
            _wait_if_early(ctx, request, delivery)
    if conclusion is not None:
        return _report(ctx, conclusion)
    _announce(request)
    run = Run(ctx, options, request, delivery)
    # The chord's revocations must also apply to its body, which this task sends.
    sends_chord_body = task.name == CHORD_UNLOCK
    with sending.continuing(delivery) if sends_chord_body else nullcontext():
        conclusion = run.to_end()
    return _report(ctx, conclusion, run.retry_of)


def _start_delivery(task: Task, ctx: Context, payload: Any) -> Delivery:
    """Give the payload's delivery to this attempt, unless it has ended."""
    reference = reference_in(payload)
    if reference is None:
        raise Fail("INVALID_PAYLOAD", "the payload is not a Celery message. Send the task with delay() or send_task()")
    first_run = deliveries.start_first(ctx, reference)
    if first_run is not None:
        return first_run
    with deliveries.locked(ctx, reference) as delivery:
        # A replay is a new task with the same message, so it finds a used delivery. That may have ended without being
        # linked, as when its outbox entry was refused.
        was_used = bool(delivery.task_id or delivery.has_ended)
        is_replay = was_used and delivery.task_id != ctx.task.task_id
        if is_replay:
            requests.reopen(task, payload, delivery, ctx.task.task_id)
        deliveries.start(ctx, delivery)
    return delivery


@contextmanager
def _waiting_out_errors(ctx: Context) -> Iterator[None]:
    """Postpone the task after an error that may pass. Its function has not begun, so that is safe for any task."""
    try:
        with own_statements():
            yield
    except (Fail, LookupError, *CANNOT_BE_STORED):
        raise  # Waiting would not help.
    except Exception as error:  # Each result backend has its own errors.
        if not is_in_worker():
            raise
        raise postponed(ctx, f"the task cannot start: {error!r}") from error


def _discard_if_revoked(ctx: Context, request: Request, delivery: Delivery) -> Conclusion | None:
    # Celery's `expires` only prevents a start. It is checked here, because a deadline in Orbit stops running tasks too.
    is_expired = request.expires is not None and request.expires < datetime.now(UTC)
    if not is_expired and not _is_revoked(ctx, request, delivery):
        return None
    requests.log_received(request)
    return requests.revoke(request, delivery, requests.EXPIRED if is_expired else "revoked")


def _wait_if_early(ctx: Context, request: Request, delivery: Delivery) -> None:
    """Raise Suspended if a stored retry is not due yet, or if the task's rate limit allows no start now."""
    if not is_in_worker():
        return  # `orbit_in_memory()` skips waits.
    due_at = _unreported_wait(ctx, request, delivery)
    if due_at is not None:
        deliveries.end(delivery, Conclusion(DeliveryState.WAITING, due_at=due_at))
        # Orbit records this error with the attempt, unless the retry is only a poll.
        cause = Fail("Retry", "an earlier attempt asked for a retry, and then lost its worker")
        raise Suspended(_until(due_at), retry_of=None if request.task.name == CHORD_UNLOCK else cause)
    ask_again_at = rate_limits.take_start(request.task)
    if ask_again_at is not None:
        # Without `due_at`, the task stays due, so its queue's length includes it.
        deliveries.end(delivery, Conclusion(DeliveryState.WAITING))
        raise Suspended(_until(ask_again_at), is_postponed=True)


def _is_revoked(ctx: Context, request: Request, delivery: Delivery) -> bool:
    """Whether a revoke or a purge applies. A later replay is exempt."""
    revoked_at = revocations.revoked_at(delivery, request.request_dict.get("stamps") or {})
    if revoked_at is None:
        return False
    task = AttemptState(ctx).publisher.client.get_task(ctx.task.task_id)
    return task.replayed_from is None or task.created_at.timestamp() < revoked_at


def _unreported_wait(ctx: Context, request: Request, delivery: Delivery) -> float | None:
    """Return when the stored retry is due, if Orbit has started it early by mistake.

    That happens if a worker stores `self.retry(countdown=600)` in the delivery, and dies before it reports the wait.
    """
    if delivery.retry is None or request.eta is None:
        return None
    due_at: float = request.eta.timestamp()
    # The extra millisecond allows for rounding between the two times.
    is_early = due_at > max(time.time(), ctx.task.available_at.timestamp() + 0.001)
    return due_at if is_early and not _was_retry_reported(ctx, delivery) else None


def _was_retry_reported(ctx: Context, delivery: Delivery) -> bool:
    """Return whether Orbit knows of the retry, so that only an operator can have started it early."""
    # A worker before 1.8.0 did not record which attempt sent the retry, so the previous one is assumed.
    sent_by = deliveries.attempt_that_retried(delivery) or ctx.attempt - 1
    attempts = AttemptState(ctx).publisher.client.task_attempts(ctx.task.task_id)
    since_retry = (record for record in attempts if record.attempt >= sent_by)
    # A reported retry leaves a WAITING attempt with the retry's cause as its error.
    return any(record.state == "WAITING" and record.error is not None for record in since_retry)


def _announce(request: Request) -> None:
    """Do what Celery's consumer does when it receives a task."""
    requests.log_received(request)
    if internals.has_receivers(signals.task_received):
        signals.task_received.send(sender=Consumer(request.app, request.hostname), request=request)


def _report(ctx: Context, conclusion: Conclusion, retry_of: Fail | None = None) -> object:
    """Turn the conclusion into the attempt's outcome: return the result, or raise Fail or Suspended.

    A conclusion with `due_at` is a wait that Celery has asked for, and `retry_of` is the error that caused it. A
    WAITING one without `due_at` is a failure that Orbit's retry policy handles.
    """
    if conclusion.state in (DeliveryState.SUCCESS, DeliveryState.IGNORED):
        return conclusion.outcome
    if conclusion.state in (DeliveryState.REVOKED, DeliveryState.MOVED):
        _cancel(ctx, conclusion, retry_of)
    if conclusion.due_at is None:
        is_retried_by_policy = conclusion.state is DeliveryState.WAITING
        raise Fail(**conclusion.outcome, retryable=is_retried_by_policy)
    if conclusion.retry is not None:
        ctx.log.info("%s", conclusion.outcome)
    raise Suspended(_until(conclusion.due_at), retry_of=retry_of)


def _cancel(ctx: Context, conclusion: Conclusion, retry_of: Fail | None) -> NoReturn:
    """Request a cancel, and suspend the task, which Orbit then cancels. A worker cannot report CANCELED unasked."""
    try:
        DirectControl(AttemptState(ctx).publisher.client, ctx.task.task_id).cancel(conclusion.outcome, children=False)
    except PermissionDenied as error:
        reason = f"{conclusion.outcome}, and the worker may not cancel tasks"
        requests.log_failure_without_result(ctx.task.handler, ctx.task.task_id, reason)
        raise Fail(conclusion.state.value, reason) from error
    except OrbitError as error:
        raise postponed(ctx, f"the task cannot be canceled: {error}") from error
    raise Suspended(_until(time.time()), retry_of=retry_of)


def _until(moment: float) -> dict[str, str]:
    return {"until": format_instant(datetime.fromtimestamp(moment, UTC))}


def reconciler_for(task: Task, options: TaskOptions) -> HandlerFunction | None:
    """Return the handler that calls the task's `reconcile` function with the message's arguments, if it has one."""
    function = options.load_reconcile(task.run, takes_context=False)
    if function is None:
        return None

    def ask(ctx: Context, payload: Any) -> object:
        reference = reference_in(payload) or ""
        delivery = Delivery.objects.filter(reference=reference).first() or Delivery(reference=reference)
        try:
            request = requests.request_for(task, delivery, deliveries.message_of(delivery, payload))
        except Fail as failure:  # This does not show that the work has failed.
            raise OrbitError(f"the task cannot be reconciled: {failure}") from failure
        ctx.args, ctx.kwargs = list(request.args), request.kwargs
        with concealing(request):
            convert_result = partial(results.stored, request)
            handler = reconciler(function, partial(_with_tenant, request), convert_result)
            return handler(ctx, payload)

    return ask


@contextmanager
def _with_tenant(request: Request, ctx: Context, payload: Any) -> Iterator[None]:
    """Activate the tenant for a reconcile function, which runs without the tracer's signals."""
    with tenants.activated(request, ctx), tenants.activated_by_headers(request):
        yield


class Run(Trace):
    """Calls the function with its time limits and Orbit's options, and stores its conclusion despite short outages.

    `Trace` runs Celery's tracer, and calls `_result_of` for the function, `_store_progress` and `_write`. It keeps the
    messages of a retry or replacement in `_own` until the commit.
    """

    def __init__(self, ctx: Context, options: TaskOptions, request: Request, delivery: Delivery) -> None:
        super().__init__(request, delivery)
        self._ctx = ctx
        self._options = options

    def to_end(self) -> Conclusion:
        """Run the task, and return its conclusion.

        Raises Unknown if a retry or a replacement could not be stored, because its message exists only in this process.
        The synchronizer can store any other conclusion later, from the attempt's report to Orbit.
        """
        try:
            with waiting_for_database(partial(lost_attempts.should_stop, self._request.task, self._ctx)):
                conclusion = self.run()
        except time_limits.Terminated:
            time.sleep(time_limits.KILL_SECONDS_MAX)  # The worker is about to kill this process.
            raise
        finally:
            close_caches()
        lost_attempts.alert_synchronizer(self._ctx)
        has_retry_or_replacement = bool(self._own) or conclusion.state is DeliveryState.MOVED
        if has_retry_or_replacement and not self.is_committed:
            raise Unknown("the task's retry or replacement could not be stored", code="RETRY_NOT_STORED")
        return conclusion

    def _store_progress(self, state: str, store: Callable[[], object]) -> None:
        """Store the state STARTED or RETRY. A failure is only logged, because nothing depends on them."""
        connection = connections[entries.database()]
        try:
            # A savepoint keeps a failure from breaking the task's transaction.
            with transaction.atomic(using=connection.alias) if connection.in_atomic_block else own_statements():
                store()
        except Exception as error:
            self._ctx.log.warning("storing the state %s for Celery failed: %r", state, error)

    def _result_of(self, function: Callable[[], object]) -> object:
        """Call the task's function, and turn an error that Orbit's policy will retry into PolicyRetry."""
        task = self._request.task
        # After a hard timeout, Celery delivers an `acks_late` task again, unless the task acknowledges its timeouts.
        acknowledges_timeout = getattr(task, "acks_on_timeout", task.acks_on_failure_or_timeout)
        retries_timeout = self._retries_failures or bool(task.acks_late and not acknowledges_timeout)
        call_with_limits = partial(time_limits.call_limited, self._request, function, retries_timeout=retries_timeout)
        try:
            if self._options.atomic:
                return self._call_atomic(self._options.atomic, call_with_limits)
            return call_with_limits()
        except TaskPredicate, Fail:
            raise
        except Exception as error:
            if self._retries_failures:
                wait_after_error(self._ctx, self._options, error)
                if self._has_attempts_left():
                    raise PolicyRetry("Retry by Orbit's policy", exc=error) from error
            raise

    def _call_atomic(self, database: bool | str, function: Callable[[], object]) -> object:
        """Call the function in a transaction that also records its result, and return the value that was committed.

        If an earlier attempt has committed, the function is not called, and the value is restored from that record.
        """
        # The record stores a JSON copy of the value, but Celery should get the original object where possible. The
        # transaction may be tried more than once.
        copies_and_originals: list[tuple[Any, object]] = []

        def call() -> object:
            try:
                value = function()
            except Ignore:  # `replace()` ends with this, and must still commit.
                result = results.IGNORED
            else:
                result = results.stored(self._request, value)
                results.require_complete(result)
                copies_and_originals.append((result, value))
            self._write_own_messages()  # A retry or a replacement commits with the work.
            return result

        may_repeat = partial(may_repeat_atomic, self._ctx, self._options)
        recorded_result = run_atomic_task(self._ctx, database, call, may_repeat=may_repeat)
        committed_copy = decode(encode_text(recorded_result))
        for result, value in copies_and_originals:
            if result == committed_copy:
                return value
        return results.restored(self._request, committed_copy)

    @property
    def _retries_failures(self) -> bool:
        """Whether Orbit retries an error. `acks_late` and `atomic` repeat a task only after a crash."""
        return has_safe_policy(self._options)

    def _has_attempts_left(self) -> bool:
        ctx = self._ctx
        try:
            return ctx.attempt < AttemptState(ctx).publisher.client.get_task(ctx.task.task_id).max_attempts
        except OrbitError as error:  # If this was the last attempt, the synchronizer stores the failure.
            ctx.log.warning("cannot read how many attempts the task has: %s", error)
            return True

    def _write(self, commit: Commit) -> bool:
        """Store the conclusion, and return whether that worked. If not, the synchronizer tells Celery later."""
        if not is_in_worker():
            return commit.write()
        connection = connections[entries.database()]
        if connection.in_atomic_block or (connection.connection is not None and not connection.autocommit):
            reset_connections()  # The task has left a transaction open, which would swallow the commit.
        ended_at = time.monotonic()
        for pause in COMMIT_PAUSES:
            is_later_try = pause > 0
            if is_later_try:
                time.sleep(pause)
                # Nothing runs a plain task again, and only this process knows how it ended, which is worth a long wait.
                if lost_attempts.outlives_lease(self._request.task, self._ctx):
                    lost_attempts.wait_out_outage(ended_at)
            try:
                if commit.write():
                    return True
                # The row has changed. An earlier try may have done that, by committing although it raised an error.
                with own_statements():
                    return is_later_try and deliveries.has_ended_as(self._delivery, commit.conclusion)
            except CANNOT_BE_STORED:
                raise  # The tracer fails the task with this error.
            except Exception as error:
                self._ctx.log.warning("storing the outcome for Celery failed: %r", error)
                release_connections()
        return False


def is_in_worker() -> bool:
    """Return False under `orbit_in_memory()`, which skips waits and runs tasks on the connections of a test."""
    return borrowed_blocks(entries.database()) is None
