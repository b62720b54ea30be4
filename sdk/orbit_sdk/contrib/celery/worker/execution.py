"""Runs one attempt of a Celery task, and turns its ending into what the worker reports."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime
from functools import partial
from typing import Any, NoReturn

from celery import Task, signals, states
from celery.exceptions import Ignore, TaskPredicate
from celery.worker.request import Request
from django.core.cache import close_caches
from django.db import DataError, connections, transaction
from kombu.exceptions import EncodeError

from orbit_sdk.contrib.celery import deliveries, internals, revocations
from orbit_sdk.contrib.celery.deliveries import Ending
from orbit_sdk.contrib.celery.messages import reference_in
from orbit_sdk.contrib.celery.models import UNFINISHED, Delivery, State
from orbit_sdk.contrib.celery.worker import rate_limits, requests, results, time_limits
from orbit_sdk.contrib.celery.worker.bootsteps import Consumer
from orbit_sdk.contrib.celery.worker.tracing import PolicyRetry, Trace
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.pooling import release_connections
from orbit_sdk.encoding.instants import format_instant
from orbit_sdk.encoding.jsoncodec import decode, encode_text
from orbit_sdk.errors import OrbitError, PermissionDenied
from orbit_sdk.states import RetryMode
from orbit_sdk.tasks.controls import DirectControl
from orbit_sdk.tasks.database_waits import may_repeat_atomic
from orbit_sdk.tasks.execution import HandlerFunction, reconciler
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.worker.databases.guard import own_statements, waiting_for_database
from orbit_sdk.worker.handling.atomic import postponed, run_atomic_task
from orbit_sdk.worker.handling.context import AttemptState, Context
from orbit_sdk.worker.outcomes import Fail, Suspended, Unknown
from orbit_sdk.worker.running.django_connections import borrowed_blocks, reset_connections

COMMIT_PAUSES = (0.0, 0.1, 1.0, 3.0, 5.0, 10.0)  # in seconds, before each try to store an outcome
_CANNOT_BE_STORED = (EncodeError, DataError, TypeError, ValueError)


def run_attempt(task: Task, options: TaskOptions, ctx: Context, payload: Any) -> object:
    reference = reference_in(payload)
    if reference is None:
        raise Fail("INVALID_PAYLOAD", "the payload is not a Celery message. Send the task with delay() or send_task()")
    with _waiting_out_errors(ctx):
        delivery = deliveries.begin(ctx, reference, partial(requests.forget_outcome, task, payload))
    if delivery.state not in UNFINISHED:  # An earlier attempt lost its worker after the commit.
        return _report(ctx, deliveries.ending_of(delivery))
    request = requests.request_for(task, delivery, deliveries.message_of(delivery, payload))
    with _waiting_out_errors(ctx):
        ending = _end_before_start(ctx, request, delivery)
    return _report(ctx, ending or _Run(ctx, options, request, delivery).run())


@contextmanager
def _waiting_out_errors(ctx: Context) -> Iterator[None]:
    """The function has not begun, so any task may wait and try again."""
    try:
        with own_statements():
            yield
    except (Fail, LookupError, *_CANNOT_BE_STORED):
        raise  # Waiting would not help.
    except Exception as error:  # Each result backend has its own errors.
        if not _is_in_worker():
            raise
        raise postponed(ctx, f"the task cannot start: {error!r}") from error


def _is_in_worker() -> bool:
    """The in-memory Orbit skips waits, and runs tasks on the connections of a test."""
    return borrowed_blocks(entries.database()) is None


def _end_before_start(ctx: Context, request: Request, delivery: Delivery) -> Ending | None:
    # A deadline in Orbit would also stop a running task, which `expires` does not.
    if request.expires is not None and request.expires < datetime.now(UTC):
        return requests.revoke(request, delivery, requests.EXPIRED)
    if _is_revoked(ctx, request):
        return requests.revoke(request, delivery, "revoked")
    if not _is_in_worker():
        return None
    due_at = _unreported_wait(ctx, request, delivery) or rate_limits.take_start(request.task)
    if due_at is None:
        return None
    ending = Ending(State.WAITING, due_at=due_at)
    deliveries.end(delivery, ending)
    return ending


def _is_revoked(ctx: Context, request: Request) -> bool:
    revocation = revocations.find(request.id)
    if revocation is None:
        return False
    task = AttemptState(ctx).publisher.client.get_task(ctx.task.task_id)
    return task.replayed_from is None or task.created_at.timestamp() < revocation.revoked_at


def _unreported_wait(ctx: Context, request: Request, delivery: Delivery) -> float | None:
    """When a retry is due, if its worker was lost before Orbit learned that."""
    if delivery.retry is None or request.eta is None:
        return None
    due_at: float = request.eta.timestamp()
    return due_at if due_at > max(time.time(), ctx.task.available_at.timestamp() + 0.001) else None


class _Run:
    def __init__(self, ctx: Context, options: TaskOptions, request: Request, delivery: Delivery) -> None:
        self._ctx = ctx
        self._options = options
        self._request = request
        self._delivery = delivery
        self._store_result = request.task.backend.store_result
        self._is_in_function = False
        self._trace = Trace(request, delivery, self._call, self._commit)

    def run(self) -> Ending:
        signals.task_received.send(sender=Consumer(self._request.app, self._request.hostname), request=self._request)
        try:
            with (
                waiting_for_database(lambda: self._ctx.cancelled),
                internals.replaced(self._request.task.backend, store_result=self._store),
            ):
                ending = self._trace.run()
        except time_limits.Terminated:
            time.sleep(time_limits.KILL_SECONDS_MAX)
            raise
        finally:
            close_caches()
        if not self._trace.is_committed and (self._trace.holds_own_messages or ending.state is State.MOVED):
            raise Unknown("the task's retry or replacement could not be stored", code="RETRY_NOT_STORED")
        return ending

    def _store(self, task_id: str, result: object, state: str, *args: Any, **kwargs: Any) -> object:
        """Nothing depends on STARTED or RETRY, so the task goes on if the backend cannot store them."""
        store = partial(self._store_result, task_id, result, state, *args, **kwargs)
        if state not in (states.STARTED, states.RETRY) or self._is_in_function:
            return store()
        connection = connections[entries.database()]
        try:
            with transaction.atomic(using=connection.alias) if connection.in_atomic_block else own_statements():
                return store()
        except Exception as error:  # Each result backend has its own errors.
            self._ctx.log.warning("storing the state %s for Celery failed: %r", state, error)
            return result

    def _call(self, function: Callable[[], object]) -> object:
        task = self._request.task
        drops_timeout = getattr(task, "acks_on_timeout", task.acks_on_failure_or_timeout)
        retries_timeout = self._retries_failures or bool(task.acks_late and not drops_timeout)
        limited = partial(time_limits.call_limited, self._request, function, retries_timeout=retries_timeout)
        self._is_in_function = True
        try:
            return self._call_atomic(self._options.atomic, limited) if self._options.atomic else limited()
        except (TaskPredicate, Fail):
            raise
        except Exception as error:
            if self._retries_failures and self._has_attempts_left():
                raise PolicyRetry("Retry by Orbit's policy", exc=error) from error
            raise
        finally:
            self._is_in_function = False

    def _call_atomic(self, database: bool | str, function: Callable[[], object]) -> object:
        returned: list[tuple[Any, object]] = []

        def call() -> object:
            try:
                value = function()
            except Ignore:  # This is how `replace()` ends, so the work counts.
                result = results.IGNORED
            else:
                result = results.stored(self._request, value)
                results.require_complete(result)
                returned.append((result, value))
            self._trace.write_own_messages()
            return result

        may_repeat = partial(may_repeat_atomic, self._ctx, self._options)
        committed = decode(encode_text(run_atomic_task(self._ctx, database, call, may_repeat=may_repeat)))
        for result, value in returned:
            if result == committed:
                return value
        return results.restored(self._request, committed)

    @property
    def _retries_failures(self) -> bool:
        """`acks_late` and `atomic` repeat a task only after a crash."""
        return self._options.retry is not None and self._options.retry.mode == RetryMode.SAFE

    def _has_attempts_left(self) -> bool:
        ctx = self._ctx
        try:
            return ctx.attempt < AttemptState(ctx).publisher.client.get_task(ctx.task.task_id).max_attempts
        except OrbitError as error:  # If this was the last attempt, the follower stores the failure.
            ctx.log.warning("cannot read how many attempts the task has: %s", error)
            return True

    def _commit(self, ending: Ending, tell_celery: Callable[[], None]) -> bool:
        """If this gives up, Orbit still gets the outcome, and the follower passes it on later."""
        if not _is_in_worker():
            return requests.end(self._request, self._delivery, ending, tell_celery)
        connection = connections[entries.database()]
        if connection.in_atomic_block or (connection.connection is not None and not connection.autocommit):
            reset_connections()  # The task has left a transaction open, which would swallow the commit.
        for pause in COMMIT_PAUSES:
            time.sleep(pause)
            try:
                with own_statements():
                    if requests.end(self._request, self._delivery, ending, tell_celery):
                        return True
                    return bool(pause) and deliveries.has_ended_as(self._delivery, ending)
            except _CANNOT_BE_STORED:
                raise  # The tracer fails the task with this error.
            except Exception as error:  # Each result backend has its own errors.
                self._ctx.log.warning("storing the outcome for Celery failed: %r", error)
                release_connections()
        return False


def _report(ctx: Context, ending: Ending) -> object:
    if ending.state in (State.SUCCESS, State.IGNORED):
        return ending.outcome
    if ending.state in (State.REVOKED, State.MOVED):
        _cancel(ctx, ending)
    if ending.due_at is None:
        raise Fail(**ending.outcome, retryable=ending.state is State.WAITING)
    if ending.retry is not None:
        ctx.log.info("%s", ending.outcome)
    _wait_until(ending.due_at)


def _cancel(ctx: Context, ending: Ending) -> NoReturn:
    """A worker cannot report CANCELED unasked, but a task that waits after a cancel request ends as that."""
    try:
        DirectControl(AttemptState(ctx).publisher.client, ctx.task.task_id).cancel(ending.outcome)
    except PermissionDenied as error:
        raise Fail(ending.state.value, f"{ending.outcome}, and the worker may not cancel tasks") from error
    except OrbitError as error:
        raise postponed(ctx, f"the task cannot be canceled: {error}") from error
    _wait_until(time.time())


def _wait_until(moment: float) -> NoReturn:
    raise Suspended({"until": format_instant(datetime.fromtimestamp(moment, UTC))})


def reconciler_for(task: Task, options: TaskOptions) -> HandlerFunction | None:
    """Raises ConfigError."""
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
        return reconciler(function, lambda *_: nullcontext(), partial(results.stored, request))(ctx, payload)

    return ask
