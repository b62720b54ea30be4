"""Answers a worker's `start`, `renew`, `step`, `finish` and `release` messages.

Items that nobody could answer otherwise (no such id or token, a broken combination) are answered here; the others go to
the node's commit queues, which commit what arrives together in one transaction. What the answers say is what is held.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import TypeVar

from django.conf import settings

from tasks_app import overload
from tasks_app.attempt_items import Answer, FinishItem, Held, RenewItem, Result, Starter, StartItem, StepItem
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.endings import Report
from tasks_app.instants import US_PER_MS
from workers_app import telemetry
from workers_app.connections.commit_queues import UNKNOWN_TASK, CommitQueue, CommitQueues, ReleaseItem
from workers_app.connections.held_attempts import HeldAttempt, HeldAttempts
from workers_app.database_clock import DatabaseClock
from workers_app.protocol import client_messages, server_messages
from workers_app.protocol.server_messages import StartRefusal

T = TypeVar("T")

# Of one attempt, less those that came in time: once in a third of a lease, and now and then once more for progress.
EARLY_RENEWALS_MAX = 5

_REFUSALS = {
    Answer.LEASE_LOST: StartRefusal.LEASE_LOST,
    Answer.CANCELED: StartRefusal.CANCELED,
    Answer.EXPIRED: StartRefusal.EXPIRED,
    Answer.QUEUE_PAUSED: StartRefusal.QUEUE_PAUSED,
    Answer.LIMITED: StartRefusal.LIMITED,
}
_REPORTS = {
    client_messages.Outcome.SUCCEEDED: Report.SUCCEEDED,
    client_messages.Outcome.FAILED: Report.FAILED,
    client_messages.Outcome.CANCELED: Report.CANCELED,
    client_messages.Outcome.UNKNOWN: Report.UNKNOWN,
    client_messages.Outcome.WAITING: Report.WAITING,
}


class AttemptMessages:
    """Answers the attempt messages of one session. `held` is kept as the database answers."""

    def __init__(
        self,
        *,
        held: HeldAttempts,
        queues: CommitQueues,
        clock: DatabaseClock,
        principal: Principal,
        starter: Starter,
        connection_id: str,
    ) -> None:
        self._connection_id = connection_id
        self._held = held
        self._held_back = 0  # answers to `renew`
        self._queues = queues
        self._clock = clock
        self._namespace_id = principal.namespace_id
        self._application_id = principal.application_id
        self._starter = starter

    async def start(self, message: client_messages.Start) -> str:
        items = [StartItem(self._name(item), self._starter) for item in message.items if not item.lost]
        results = await self._commit(self._queues.start, items)
        answers: list[server_messages.StartAnswer] = []
        for item in message.items:
            if item.lost:
                answers.append(server_messages.StartRefused(item.attempt_id, StartRefusal.LEASE_LOST))
                continue
            result = next(results)
            if result.answer is Answer.STARTED and result.lease_until is not None:
                self._started(item, result.lease_until)
                answers.append(server_messages.Started(item.attempt_id, result.lease_until, result.steps))
            else:
                self._let_go(item)
                answers.append(server_messages.StartRefused(item.attempt_id, _REFUSALS[result.answer]))
        return server_messages.started(re=message.seq, items=answers)

    def _started(self, item: client_messages.HeldItem, lease_until: int) -> None:
        attempt = self._held.get(item.attempt_id)
        if attempt is None:
            # Started by another connection before, or revoked here while the start was under way and won.
            attempt = HeldAttempt(item.attempt_id, UNKNOWN_TASK, item.fencing_token or 0, "", 0, True, lease_until)
            self._held.add(attempt)
        self._held.started(attempt, lease_until=lease_until, started_at=self._clock.now_us())
        telemetry.attempt_started(
            session_id=self._starter.session_id, attempt_id=attempt.attempt_id, task_id=attempt.task_id
        )

    async def renew(self, message: client_messages.Renew) -> tuple[str, list[str]]:
        """The answer, and the attempts that turned out to be asked to stop."""
        items = [
            RenewItem(
                self._name(item),
                None if item.progress is None else item.progress.percent,
                None if item.progress is None else item.progress.message,
                with_event=self._application_id not in overload.flooding,
            )
            for item in message.items
            if not item.lost
        ]
        results = await self._commit(self._queues.renew, items)
        answers: list[server_messages.RenewAnswer] = []
        asked_to_stop: list[str] = []
        early_us = settings.ORBIT.lease_ms * US_PER_MS * 3 // 10  # more than any answer is held back
        is_flood = False
        for item in message.items:
            result = None if item.lost else next(results)
            if result is None or result.answer is not Answer.RENEWED or result.lease_until is None:
                self._let_go(item, running=True)
                answers.append(server_messages.Lost(item.attempt_id))
                continue
            attempt = self._held.get(item.attempt_id)
            if attempt is not None:
                is_early = result.lease_until - attempt.lease_until < early_us
                attempt.early_renewals = max(0, attempt.early_renewals + (1 if is_early else -1))
                is_flood |= attempt.early_renewals > EARLY_RENEWALS_MAX
                self._held.extended(attempt, lease_until=result.lease_until)
            if result.cancel_requested:
                asked_to_stop.append(item.attempt_id)
            answers.append(
                server_messages.Renewed(
                    item.attempt_id, result.lease_until, result.cancel_requested, item.progress_fault
                )
            )
        if is_flood:
            await self._hold_back()
        return server_messages.renewed(re=message.seq, items=answers), asked_to_stop

    async def _hold_back(self) -> None:
        """Delays the answer to a needless renewal: a worker that is answered at once asks again at once.

        Only one answer waits longer: many would take the connection's room for other messages. A worker counts its
        lease from when it asked, so two delays in a row must fit into one lease with time to spare.
        """
        is_longer = self._application_id in overload.flooding and not self._held_back
        self._held_back += 1
        try:
            await asyncio.sleep(settings.ORBIT.lease_ms / 1000 / (4 if is_longer else 10))
        finally:
            self._held_back -= 1

    async def step(self, message: client_messages.Step) -> str:
        items = [
            StepItem(self._name(item), item.name, item.event, item.result)
            for item in message.items
            if not item.lost and item.fault is None
        ]
        results = await self._commit(self._queues.step, items)
        answers: list[server_messages.StepAnswer] = []
        for item in message.items:
            if item.lost:
                answers.append(server_messages.Lost(item.attempt_id))
                continue
            if item.fault is not None:
                answers.append(server_messages.ItemInvalid(item.attempt_id, item.fault.code, item.fault.message))
                continue
            result = next(results)
            if result.answer is Answer.LOST:
                self._let_go(item, running=True)
                answers.append(server_messages.Lost(item.attempt_id))
            elif result.answer is Answer.INVALID:
                answers.append(server_messages.ItemInvalid(item.attempt_id, result.code, result.message or ""))
            else:
                answers.append(server_messages.StepRecorded(item.attempt_id, repeated=result.answer is Answer.ALREADY))
        return server_messages.stepped(re=message.seq, items=answers)

    async def finish(self, message: client_messages.Finish) -> str:
        judged = [item for item in message.items if not item.lost and item.fault is None]
        items = [self._report(item) for item in judged]
        results = await self._commit(self._queues.finish, items)
        answers: list[server_messages.FinishAnswer] = []
        for item in message.items:
            if item.lost:
                answers.append(server_messages.Lost(item.attempt_id))
            elif item.fault is not None:
                answers.append(server_messages.ItemInvalid(item.attempt_id, item.fault.code, item.fault.message))
            else:
                answers.append(self._finished(item, next(results)))
        return server_messages.finished(re=message.seq, items=answers)

    def _finished(self, item: client_messages.FinishItem, result: Result) -> server_messages.FinishAnswer:
        attempt_id = item.attempt_id
        if result.answer is Answer.INVALID:
            return server_messages.ItemInvalid(attempt_id, result.code, result.message or "the report was refused")
        if result.state is None or result.revision is None:
            self._let_go(item, running=True)
            return server_messages.Lost(attempt_id)
        attempt = self._held.drop(attempt_id)
        telemetry.attempt_reported(
            session_id=self._starter.session_id,
            attempt_id=attempt_id,
            task_id=UNKNOWN_TASK if attempt is None else attempt.task_id,
            state=result.state.value,
        )
        return server_messages.Finished(
            attempt_id, result.state, result.revision, repeated=result.answer is Answer.ALREADY
        )

    def _report(self, item: client_messages.FinishItem) -> FinishItem:
        return FinishItem(
            held=self._name(item),
            report=_REPORTS[item.outcome],
            result=item.result,
            error_code=None if item.error is None else item.error.code,
            error_message=None if item.error is None else item.error.message,
            error_details=None if item.error is None else item.error.details,
            retryable=item.retryable,
            retry_after_ms=item.retry_after_ms,
            wait=item.wait,
            connection_id="" if self._held.get(item.attempt_id) is None else self._connection_id,
        )

    async def release(self, message: client_messages.Release) -> str:
        items = [ReleaseItem(self._name(item)) for item in message.items if not item.lost]
        results = await self._commit(self._queues.release, items)
        answers: list[server_messages.ReleaseAnswer] = []
        for item in message.items:
            result = None if item.lost else next(results)
            if result is not None and result.answer is Answer.RELEASED:
                self._held.drop(item.attempt_id)
                answers.append(server_messages.Released(item.attempt_id))
            else:
                self._let_go(item, running=False)
                answers.append(server_messages.Lost(item.attempt_id))
        return server_messages.released(re=message.seq, items=answers)

    async def give_back(self, attempts: Sequence[HeldAttempt]) -> list[str]:
        """Hand back what has not started, on the node's own account; the ids of those that really went back."""
        if not attempts:
            return []
        items = [ReleaseItem(held) for held in self.names_of(attempts)]
        for attempt in attempts:
            if attempt.is_running:
                self._held.drop(attempt.attempt_id)  # at once: from here on the worker must not be told of it
        results = await self._commit(self._queues.release, items)
        returned = []
        for result in results:
            if result.answer is Answer.RELEASED:
                self._held.drop(result.attempt_id)
                returned.append(result.attempt_id)
            else:
                self._forget_reservation(result.attempt_id)
        return returned

    async def _commit(self, queue: CommitQueue[T], items: Sequence[T]) -> Iterator[Result]:
        """One result for each item, in their order, once it is committed."""
        return iter(await queue.run(items, application_id=self._application_id) if items else ())

    def names_of(self, attempts: Sequence[HeldAttempt]) -> list[Held]:
        """Those attempts, which are to go back, as the verbs name them."""
        return [
            Held(one.task_id, one.attempt_id, one.fencing_token, self._namespace_id, unsent=one.is_running)
            for one in attempts
        ]

    def _let_go(self, item: client_messages.HeldItem, *, running: bool | None = None) -> HeldAttempt | None:
        """What the database says is not held under this token is not held here either; the attempt that was let go.

        A message under another token says nothing about the attempt that is held, and neither does one about a running
        attempt (`running`) while it only is reserved here, or the other way round: the right message may still come.
        """
        attempt = self._held.get(item.attempt_id)
        if attempt is None or attempt.fencing_token != item.fencing_token:
            return None
        if running is not None and attempt.is_running is not running:
            return None
        return self._held.drop(item.attempt_id)

    def _forget_reservation(self, attempt_id: str) -> None:
        """It is nobody's reservation any more; if it started meanwhile it is held as running."""
        attempt = self._held.get(attempt_id)
        if attempt is not None and not attempt.is_running:
            self._held.drop(attempt_id)

    def _name(self, item: client_messages.HeldItem) -> Held:
        attempt = self._held.get(item.attempt_id)
        task_id = UNKNOWN_TASK if attempt is None else attempt.task_id
        return Held(task_id, item.attempt_id, item.fencing_token or 0, self._namespace_id)
