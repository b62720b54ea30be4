"""Answers a worker's `start`, `renew`, `step`, `fetch`, `finish` and `release` messages.

A `finish` can also start the slot's `next` attempt. A `release` usually returns a reservation. If the claim has already
started the attempt but its code never ran, the item is marked `unsent`, and the release undoes that start too.
`rules/attempt_items.py` explains the items' fields.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial

from django.conf import settings

from tasks_app.contract.rulings import Report
from tasks_app.domain.inquiries import answering
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import US_PER_MS
from tasks_app.limits import STEP_PAGE_BYTES_MAX
from tasks_app.rules import attempt_items
from tasks_app.rules.attempt_items import (
    Answer,
    AttemptRef,
    FetchItem,
    FinishItem,
    Item,
    ReleaseItem,
    RenewItem,
    Result,
    Starter,
    StartItem,
    StepItem,
)
from tasks_app.runtime.overload import Load
from workers_app import telemetry
from workers_app.connections.commit_queues import CommitQueue, CommitQueues, fetch_steps
from workers_app.connections.group_commit import MayWait
from workers_app.connections.owned_attempts import OwnedAttempt, OwnedAttempts, Stage
from workers_app.connections.slow_keys import SlowKeys
from workers_app.database_clock import DatabaseClock

# A renewal is *early* if it comes well before it is due. Each raises its attempt's `early_renewals`, and a timely one
# lowers it. Above this count, answers are delayed.
EARLY_RENEWALS_MAX = 5
RELEASE_RETRY_SECONDS = 0.5
PROGRESS_INTERVAL_US = 500 * US_PER_MS  # A renewal that carries progress is on time after this long.


@dataclass(kw_only=True)
class AttemptMessages:
    """Each method returns one result per item, after the commit."""

    owned: OwnedAttempts
    queues: CommitQueues
    clock: DatabaseClock
    principal: Principal
    starter: Starter
    connection_id: str
    load: Load
    accepts_late_results: bool = False
    accepts_unsafe_starts: bool = False
    slow_keys: SlowKeys = field(default_factory=SlowKeys)
    _delayed_answers: int = 0  # how many answers `_delay_answer` is holding back now
    _progress_writes: dict[str, asyncio.Event] = field(default_factory=dict)  # by attempt id

    async def start(self, items: Sequence[Item]) -> list[Result]:
        starts = [StartItem(item.ref, self.starter, STEP_PAGE_BYTES_MAX // len(items)) for item in items]
        results = await self._commit(self.queues.dispatch, starts, malformed=Answer.LEASE_LOST)
        for item, result in zip(items, results, strict=True):
            self._note_start(item.ref, result)
        return results

    def _note_start(self, ref: AttemptRef, result: Result) -> None:
        lease_until = result.lease_until
        if result.answer is not Answer.STARTED or lease_until is None:
            self._forget(ref)
            return
        attempt = self.owned.get(ref.attempt_id)
        if attempt is None:
            # Another connection started it, or the start committed while it was being revoked here.
            attempt = OwnedAttempt(
                attempt_id=ref.attempt_id,
                task_id=attempt_items.NO_TASK_ID,
                fencing_token=ref.fencing_token,
                queue_id="",
                priority=0,
                is_running=True,
                lease_until=lease_until,
            )
            self.owned.add(attempt)
        self.owned.started(attempt, lease_until=lease_until, started_at=self.clock.now_us())
        telemetry.attempt_started(self.starter.session_id, attempt.attempt_id, attempt.task_id)

    async def renew(self, items: Sequence[RenewItem]) -> list[Result]:
        for item in items:
            # To save work, the progress of a flooding application is stored without an event.
            item.with_event = self.principal.application_id not in self.load.flooding
        with self._writing_progress([item.attempt_id for item in items if item.percent is not None]):
            results = await self._commit(self.queues.renew, items)
        now_us = self.clock.now_us()
        renews_too_often = False
        for index, (item, result) in enumerate(zip(items, results, strict=True)):
            if result.lease_until is None:
                self._forget(item.ref, running=True)
                continue
            if item.progress_fault is not None:
                results[index] = replace(result, message=item.progress_fault)
            attempt = self.owned.get(item.attempt_id)
            if attempt is not None:
                self._note_renewal(item, attempt, lease_until=result.lease_until, now_us=now_us)
                renews_too_often |= attempt.early_renewals > EARLY_RENEWALS_MAX
        if renews_too_often:
            await self._delay_answer()
        return results

    def _note_renewal(self, item: RenewItem, attempt: OwnedAttempt, *, lease_until: int, now_us: int) -> None:
        # A renewal is normally due after 1/3 of a lease. `_delay_answer` waits at most 1/4, so its delay cannot make a
        # renewal look on time.
        early_us = settings.ORBIT.lease_ms * US_PER_MS * 3 // 10
        is_progress_due = self._is_progress_due(item, attempt, now_us)
        if lease_until - attempt.lease_until < early_us and not is_progress_due:
            attempt.early_renewals += 1
        else:
            attempt.early_renewals = max(0, attempt.early_renewals - 1)
        attempt.renewed_at = now_us
        self.owned.extended(attempt, lease_until=lease_until)

    @contextmanager
    def _writing_progress(self, attempt_ids: Sequence[str]) -> Iterator[None]:
        """Makes finishes of these attempts wait, because progress that commits after a finish is discarded."""
        written = asyncio.Event()
        self._progress_writes.update(dict.fromkeys(attempt_ids, written))
        try:
            yield
        finally:
            written.set()
            for attempt_id in attempt_ids:
                if self._progress_writes.get(attempt_id) is written:
                    del self._progress_writes[attempt_id]

    def _is_progress_due(self, item: RenewItem, attempt: OwnedAttempt, now_us: int) -> bool:
        """Whether new progress justifies the renewal.

        It never does while answers are delayed, because the delay alone would make the worker seem to have slowed down.
        """
        is_delayed = attempt.early_renewals >= EARLY_RENEWALS_MAX or self.principal.application_id in self.load.flooding
        has_waited = attempt.renewed_at > 0 and now_us - attempt.renewed_at >= PROGRESS_INTERVAL_US
        return item.percent is not None and has_waited and not is_delayed

    async def _delay_answer(self) -> None:
        """Slows down a worker that renews too often. It sends its next renewal only after this answer.

        The delay is a tenth of a lease, or a quarter while the application is flooding. Only one answer at a time gets
        the longer delay, because more would use up the connection's limit on unanswered messages.

        The delay cannot be much longer. A worker counts its lease from when it sent a renewal, so one lease must
        outlast two delays.
        """
        is_longer = self.principal.application_id in self.load.flooding and not self._delayed_answers
        self._delayed_answers += 1
        try:
            await asyncio.sleep(settings.ORBIT.lease_ms / 1000 / (4 if is_longer else 10))
        finally:
            self._delayed_answers -= 1

    async def step(self, items: Sequence[StepItem]) -> list[Result]:
        for item in items:
            item.reads_pages = self.starter.reads_pages
        results = await self._commit(self.queues.step, items)
        for item, result in zip(items, results, strict=True):
            if result.answer is Answer.LOST:
                self._forget(item.ref, running=True)
            if self._is_late(item, result) and item.event is attempt_items.StepEvent.DONE:
                # If the task is UNKNOWN because of this step, the result lets it continue in a new attempt.
                accept = partial(answering.accept_step, item, self.starter)
                await self.queues.pool.run(accept, key=self.principal.application_id)
        return results

    async def fetch(self, items: Sequence[FetchItem]) -> list[Result]:
        (item,) = items
        if refusal := _refusal(item, Answer.LOST):
            return [refusal]
        self._complete_ref(item.ref)
        result = await self.queues.pool.run(partial(fetch_steps, item), key=self.principal.application_id)
        if result.answer is Answer.LOST:
            self._forget(item.ref, running=True)
        return [result]

    def _is_late(self, item: Item, result: Result) -> bool:
        is_known = item.ref.task_id != attempt_items.NO_TASK_ID
        return self.accepts_late_results and result.answer is Answer.LOST and is_known

    async def finish(self, items: Sequence[FinishItem], *, may_wait: MayWait | None = None) -> list[Result]:
        """While `may_wait()`, successes on which no start depends wait briefly for others to share their commit."""
        for item in items:
            if (progress_written := self._progress_writes.get(item.attempt_id)) is not None:
                await progress_written.wait()
        for item in items:
            self._prepare_finish(item)
        is_urgent = any(item.outcome is not Report.SUCCEEDED or item.next or item.successor_queue_id for item in items)
        results = await self._finish(items, None if is_urgent else may_wait)
        return await self._start_remaining(items, results)

    def _prepare_finish(self, item: FinishItem) -> None:
        attempt = self.owned.get(item.attempt_id)
        if attempt is not None:
            # These let a claim in the same transaction refill the slot, and find the next task of a sequence.
            item.connection_id = self.connection_id
            item.successor_queue_id = attempt.queue_id if attempt.is_in_sequence else ""
            if attempt.started_at is not None:
                self.slow_keys.task_finished(
                    attempt.queue_id, attempt.fairness_key, started_at=attempt.started_at, now_us=self.clock.now_us()
                )
        # A malformed `next` has NO_TOKEN. It is left to `_start_remaining`, which refuses it.
        if item.next is not None and item.next.fencing_token != attempt_items.NO_TOKEN:
            item.starter = self.starter  # This lets the same transaction start `next`.

    async def _finish(self, items: Sequence[FinishItem], may_wait: MayWait | None) -> list[Result]:
        results = await self._commit(self.queues.dispatch, items, may_wait=may_wait)
        for item, result in zip(items, results, strict=True):
            if result.answer is Answer.LOST:
                self._forget(item.ref, running=True)
            elif result.state is not None:
                attempt = self.owned.drop(item.attempt_id)
                task_id = attempt_items.NO_TASK_ID if attempt is None else attempt.task_id
                telemetry.attempt_reported(self.starter.session_id, item.attempt_id, task_id, result.state.value)
            if item.next is not None and result.next is not None:
                self._note_start(item.next, result.next)
        return await self._accept_late(items, results)

    async def _accept_late(self, items: Sequence[FinishItem], results: list[Result]) -> list[Result]:
        late = {
            number: item
            for number, (item, result) in enumerate(zip(items, results, strict=True))
            if self._is_late(item, result) and item.outcome is Report.SUCCEEDED
        }
        if not late:
            return results
        # A task whose lease has expired is still RUNNING until a sweep reaches it, so end those leases first.
        expire = partial(answering.expire_leases, [item.ref for item in late.values()])
        decidable = await self.queues.pool.run(expire, key=self.principal.application_id)
        for number, item in late.items():
            if item.ref.task_id in decidable:
                accept = partial(answering.accept_success, item, self.starter)
                accepted = await self.queues.pool.run(accept, key=self.principal.application_id)
                results[number] = replace(accepted, next=results[number].next)
        return results

    async def _start_remaining(self, items: Sequence[FinishItem], results: list[Result]) -> list[Result]:
        """Starts each `next` that could not start in the transaction of its finish."""
        remaining = {
            number: Item(item.next)
            for number, (item, result) in enumerate(zip(items, results, strict=True))
            if item.next is not None and result.next is None and result.answer in attempt_items.FREES_SLOT
        }
        if remaining:
            starts = await self.start(list(remaining.values()))
            for number, started in zip(remaining, starts, strict=True):
                results[number] = replace(results[number], next=started)
        return results

    async def release(self, items: Sequence[Item]) -> list[Result]:
        for item in items:
            # If this worker accepts unsafe starts, the release may undo one of those too.
            item.ref.may_be_unsafe |= self.accepts_unsafe_starts
        results = await self._commit(self.queues.dispatch, [ReleaseItem(item.ref) for item in items])
        for item, result in zip(items, results, strict=True):
            if result.answer is Answer.RELEASED:
                self.owned.drop(item.attempt_id)
            else:
                self._forget(item.ref, running=item.ref.unsent)
        return results

    async def release_unstarted(self, attempts: Sequence[OwnedAttempt]) -> list[str]:
        """Releases the attempts that the worker cannot have begun, and returns the ids of those that were released.

        If a claim has started one, its release is retried during an outage, because its lease would otherwise count as
        lost.
        """
        # Callers choose the attempts before this coroutine runs, and an offer may have gone out since.
        attempts = [attempt for attempt in attempts if not (attempt.is_running and attempt.is_delivered)]
        started = [attempt for attempt in attempts if attempt.is_running]
        for attempt in started:
            attempt.stage = Stage.WITHDRAWN
        items = [Item(attempt.as_ref(self.principal.namespace_id)) for attempt in attempts]
        while True:
            try:
                results = await self.release(items)
            except Exception as error:
                has_lease = any(attempt.lease_until > self.clock.now_us() for attempt in started)
                if not has_lease or not telemetry.is_busy(error):
                    raise
                telemetry.failed("release", error)
                await asyncio.sleep(RELEASE_RETRY_SECONDS)
            else:
                return [result.attempt_id for result in results if result.answer is Answer.RELEASED]

    async def _commit[T: Item](
        self,
        queue: CommitQueue[T],
        items: Sequence[T],
        *,
        malformed: Answer = Answer.LOST,
        may_wait: MayWait | None = None,
    ) -> list[Result]:
        """Commits the valid items. An id or token that Orbit cannot have issued gets the answer `malformed`."""
        refusals = [_refusal(item, malformed) for item in items]
        valid = [item for item, refusal in zip(items, refusals, strict=True) if refusal is None]
        for item in valid:
            for ref in item.attempts:
                self._complete_ref(ref)
        application_id = self.principal.application_id
        committed = await queue.run(valid, application_id=application_id, may_wait=may_wait) if valid else ()
        results = iter(committed)
        return [refusal or next(results) for refusal in refusals]

    def _complete_ref(self, ref: AttemptRef) -> None:
        ref.namespace_id = self.principal.namespace_id
        ref.queue_scope = self.principal.queue_scope
        attempt = self.owned.get(ref.attempt_id)
        if attempt is not None:
            ref.task_id = attempt.task_id

    def _forget(self, ref: AttemptRef, *, running: bool | None = None) -> None:
        """Drops an attempt from `owned` after a refusal, unless the message had another token.

        `running` is the state for which the message was meant, and an attempt in the other state is kept. For example,
        a `renew` for a reservation is refused, but the worker may yet start it.
        """
        attempt = self.owned.find(ref)
        if attempt is not None and running in (None, attempt.is_running):
            self.owned.drop(ref.attempt_id)


def _refusal(item: Item, malformed: Answer) -> Result | None:
    if item.ref.fencing_token == attempt_items.NO_TOKEN:
        return Result(item.attempt_id, malformed)
    if item.fault is not None:
        return Result(item.attempt_id, Answer.INVALID, code=item.fault.code, message=item.fault.message)
    return None
