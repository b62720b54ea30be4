"""Runs each handler where it asks to be run: in a thread, as a coroutine or in a child process."""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from functools import partial
from typing import Any

from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.instants import format_instant
from orbit_sdk.encoding.jsoncodec import encode_text
from orbit_sdk.worker.databases.django_connections import DatabaseThreads, fresh_connections
from orbit_sdk.worker.handling.context import Context, OfferedTask
from orbit_sdk.worker.handling.handlers import Handler, Handlers, RunIn
from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.running.execution import KnownOutcome, execute, execute_coroutine
from orbit_sdk.worker.running.executors import CoroutineLoop, ThreadPool
from orbit_sdk.worker.running.pool import Pool, PoolOptions
from orbit_sdk.worker.running.spawned_template import SpawnedTemplate
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.messages import Profile

JOIN_SECONDS = 0.5


class ProcessPools:
    def __init__(
        self,
        options: Mapping[str, PoolOptions],
        handlers: Handlers,
        credentials: Credentials,
        on_started: Callable[[], None],
    ) -> None:
        self._template = SpawnedTemplate(
            lambda: [each for each in handlers if each.run_in is RunIn.PROCESS and each.version not in options]
        )
        self._default = Pool(PoolOptions(start=self._template.start), credentials, on_started)
        self._by_version = {
            version: Pool(pool_options, credentials, on_started) for version, pool_options in options.items()
        }
        self._all = (self._default, *self._by_version.values())

    def __iter__(self) -> Iterator[Pool]:
        return iter(self._all)

    def for_handler(self, handler: Handler) -> Pool:
        return self._by_version.get(handler.version, self._default)

    def pids(self) -> list[int]:
        return [pid for pool in self for pid in pool.pids()]

    def prepare(self) -> list[Future[Any]]:
        return [self._template.prepare(), *(child for pool in self for child in pool.fill())]

    def stop(self) -> None:
        for pool in self:
            pool.stop()
        self._template.close()


class Runners:
    """Calls `on_outcome` when an attempt's outcome is known, and `on_end` after its cleanup, both in any thread."""

    def __init__(
        self,
        profile: Profile,
        pools: ProcessPools,
        *,
        with_traceback: bool,
        on_outcome: Callable[[Attempt, KnownOutcome, bool], None],
        on_end: Callable[[Attempt, Report | None], None],
    ) -> None:
        self.threads = ThreadPool(profile.concurrency, name=f"orbit-{profile.worker_name}")
        self.coroutines = CoroutineLoop(name=f"orbit-{profile.worker_name}-coroutines")
        self._pools = pools
        self._database_threads = DatabaseThreads()
        self._with_traceback = with_traceback
        self._on_outcome = on_outcome
        self._on_end = on_end

    def submit(self, attempt: Attempt, handler: Handler, context: Context, *, busy: int) -> None:
        try:
            if handler.run_in is RunIn.COROUTINE:
                self.coroutines.submit(attempt.attempt_id, self._run_coroutine(attempt, handler, context))
            else:
                self.threads.submit(partial(self._run_function, attempt, handler, context), busy=busy)
        except (RuntimeError, OSError) as error:
            message = f"the thread for {handler.label} did not start: {error}"
            self._on_end(attempt, Report("FAILED", code="THREAD_NOT_STARTED", message=message))

    def withdraw(self, attempt: Attempt) -> None:
        if self.coroutines.withdraw(attempt.attempt_id):
            # A wait until a time that has passed queues the task again, and uses none of its retries.
            until = format_instant(OfferedTask(attempt.task).available_at)
            self._on_end(attempt, Report("WAITING", wait=encode_text({"until": until})))

    def stop(self, *, join_threads: bool) -> None:
        self.threads.stop(timeout=JOIN_SECONDS if join_threads else 0.0)
        self.coroutines.stop()
        self._pools.stop()

    # -- In the handlers' threads

    def _run_function(self, attempt: Attempt, handler: Handler, context: Context) -> None:
        report = None
        with_traceback = self._with_traceback
        on_outcome = partial(self._on_outcome, attempt)
        # If an error escapes the block, it is printed and `report` stays None. The attempt's lease then expires.
        with errors_printed(f"running {handler.label}", also=BaseException):
            if handler.run_in is RunIn.PROCESS:
                pool = self._pools.for_handler(handler)
                report = pool.execute(handler, context, attempt, with_traceback=with_traceback, on_outcome=on_outcome)
            else:
                with fresh_connections():
                    report = execute(handler, context, with_traceback=with_traceback, on_outcome=on_outcome)
        self._on_end(attempt, report)

    async def _run_coroutine(self, attempt: Attempt, handler: Handler, context: Context) -> None:
        report = None

        # The `async with` below binds `database_thread`, which is None without Django.
        def on_outcome(outcome: KnownOutcome, has_receivers: bool) -> None:
            if database_thread is None:
                self._on_outcome(attempt, outcome, has_receivers)
            else:  # The task has not ended while its last `sync_to_async` call still runs in that thread.
                database_thread.submit(self._on_outcome, attempt, outcome, has_receivers)

        with errors_printed(f"running {handler.label}", also=asyncio.CancelledError):
            async with self._database_threads.own_thread() as database_thread:
                report = await execute_coroutine(
                    handler, context, with_traceback=self._with_traceback, on_outcome=on_outcome
                )
        self._on_end(attempt, report)
