"""Calls a task's function with its time limits and Orbit's options, and stores its ending despite short outages."""

import time
from collections.abc import Callable
from functools import partial
from typing import Any

from celery.exceptions import Ignore, TaskPredicate
from celery.worker.request import Request
from django.core.cache import close_caches
from django.db import DataError, connections, transaction
from kombu.exceptions import EncodeError

from orbit_sdk.contrib.celery import deliveries
from orbit_sdk.contrib.celery.deliveries import Ending
from orbit_sdk.contrib.celery.models import Delivery, State
from orbit_sdk.contrib.celery.worker import late_endings, results, time_limits
from orbit_sdk.contrib.celery.worker.commits import Commit
from orbit_sdk.contrib.celery.worker.tracing import PolicyRetry, Trace
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.sharing.pooling import release_connections
from orbit_sdk.encoding.jsoncodec import decode, encode_text
from orbit_sdk.errors import OrbitError
from orbit_sdk.states import RetryMode
from orbit_sdk.tasks.database_waits import may_repeat_atomic, wait_after_error
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.worker.databases.django_connections import borrowed_blocks, reset_connections
from orbit_sdk.worker.databases.guard import own_statements, waiting_for_database
from orbit_sdk.worker.handling.atomic import run_atomic_task
from orbit_sdk.worker.handling.context import AttemptState, Context
from orbit_sdk.worker.outcomes import Fail, Unknown

COMMIT_PAUSES = (0.0, 0.1, 1.0, 3.0, 5.0, 10.0)  # in seconds, before each try to store an outcome
CANNOT_BE_STORED = (EncodeError, DataError, TypeError, ValueError)


class Run(Trace):
    def __init__(self, ctx: Context, options: TaskOptions, request: Request, delivery: Delivery) -> None:
        super().__init__(request, delivery)
        self._ctx = ctx
        self._options = options

    def to_end(self) -> Ending:
        """Run the task, and return its ending.

        Raises Unknown if a retry or a replacement could not be stored, because its message exists only in this process.
        The synchronizer can store any other ending later, from the attempt's report to Orbit.
        """
        try:
            with waiting_for_database(partial(late_endings.should_stop, self._request.task, self._ctx)):
                ending = self.run()
        except time_limits.Terminated:
            time.sleep(time_limits.KILL_SECONDS_MAX)  # The worker is about to kill this process.
            raise
        finally:
            close_caches()
        late_endings.alert_synchronizer(self._ctx)
        has_retry_or_replacement = bool(self._own) or ending.state is State.MOVED
        if has_retry_or_replacement and not self.is_committed:
            raise Unknown("the task's retry or replacement could not be stored", code="RETRY_NOT_STORED")
        return ending

    def _store_progress(self, state: str, store: Callable[[], object]) -> None:
        """A failure to store STARTED or RETRY is only logged, because nothing depends on them."""
        connection = connections[entries.database()]
        try:
            # A savepoint keeps a failure from breaking the task's transaction.
            with transaction.atomic(using=connection.alias) if connection.in_atomic_block else own_statements():
                store()
        except Exception as error:  # Each result backend has its own errors.
            self._ctx.log.warning("storing the state %s for Celery failed: %r", state, error)

    def _result_of(self, function: Callable[[], object]) -> object:
        """Turn an error that Orbit's policy will retry into PolicyRetry."""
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
            except Ignore:  # `replace()` ends with this, so the transaction must still commit.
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
        return self._options.retry is not None and self._options.retry.mode == RetryMode.SAFE

    def _has_attempts_left(self) -> bool:
        ctx = self._ctx
        try:
            return ctx.attempt < AttemptState(ctx).publisher.client.get_task(ctx.task.task_id).max_attempts
        except OrbitError as error:  # If this was the last attempt, the synchronizer stores the failure.
            ctx.log.warning("cannot read how many attempts the task has: %s", error)
            return True

    def _write(self, commit: Commit) -> bool:
        """If all tries fail, the synchronizer later passes the outcome on to Celery."""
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
                # Nothing runs such a task again, and only this process knows its ending, so that is worth a long wait.
                if late_endings.outlives_lease(self._request.task, self._ctx):
                    late_endings.wait_out_outage(ended_at)
            try:
                if commit.write():
                    return True
                # The row has changed. An earlier try may have done that, by committing although it raised an error.
                with own_statements():
                    return is_later_try and deliveries.has_ended_as(self._delivery, commit.ending)
            except CANNOT_BE_STORED:
                raise  # The tracer fails the task with this error.
            except Exception as error:  # Each result backend has its own errors.
                self._ctx.log.warning("storing the outcome for Celery failed: %r", error)
                release_connections()
        return False


def is_in_worker() -> bool:
    """Return False under `orbit_in_memory()`, which skips waits and runs tasks on the connections of a test."""
    return borrowed_blocks(entries.database()) is None
