"""Commits the messages of all connections in batches.

An application's finishes, releases and starts share a transaction, a *cycle*, with new tasks that its workers await.
If the next claim is for one of those workers, the claim scheduler (`Dispatcher`) *lends* it to the cycle, which saves a
commit. Lease renewals have their own thread, and can borrow others.

No thread waits for a locked task, and each application has a fair share of the threads, so a long lock on one's rows
does not delay the others.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

from django.db import Error, OperationalError

from tasks_app.databases.pool import PoolTimeout, using_renewal_connection
from tasks_app.databases.transactions import TRANSACTION_SECONDS_MAX, CommitOutcomeUnknown, is_lost
from tasks_app.domain.core.attempts import attempts, history
from tasks_app.domain.core.claims.claims import ClaimOutcome
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.domain.core.submission.intake import Intake
from tasks_app.domain.workflows import step_reads, steps
from tasks_app.rules.attempt_items import (
    NO_TASK_ID,
    Answer,
    AttemptRef,
    FetchItem,
    FinishItem,
    Item,
    RenewItem,
    Result,
    StepItem,
)
from tasks_app.runtime.overload import UNLOADED, Load, Use
from tasks_app.runtime.threads import BoundedPool
from workers_app.claiming.dispatcher import LentClaim
from workers_app.connections.group_commit import Batcher, MayWait, Transaction, in_thread

BATCH_ITEMS_MAX = 128
REQUESTS_MAX = 8192  # workers' messages that may wait in one commit queue
WAITING_MAX = 1024  # jobs that may wait for a thread of one pool
LOCKED_PAUSE_SECONDS_MIN, LOCKED_PAUSE_SECONDS_MAX = 0.005, 0.25


class CommitQueue[T]:
    """Batches items by application, and runs `transaction` for each batch in one of the `pools`.

    `transaction` answers LOCKED instead of waiting for a locked task, and `run` then retries that item.
    """

    def __init__(self, transaction: Transaction[T, Result], *pools: BoundedPool, load: Load) -> None:
        self._batcher: Batcher[T, Result] = Batcher(
            transaction,
            pools=pools,
            items_max=BATCH_ITEMS_MAX,
            requests_max=REQUESTS_MAX,
            splits=_may_retry_in_parts,
            load=load,
        )

    async def run(
        self, items: Sequence[T], *, application_id: str, may_wait: MayWait | None = None
    ) -> Sequence[Result]:
        """Returns the results after the commit."""
        results = list(await self._batcher.run(items, key=application_id, may_wait=may_wait))
        give_up_at = time.monotonic() + TRANSACTION_SECONDS_MAX
        pause = LOCKED_PAUSE_SECONDS_MIN
        while locked := [number for number, result in enumerate(results) if result.answer is Answer.LOCKED]:
            if time.monotonic() >= give_up_at:
                raise OperationalError("a task is locked by another transaction")
            await asyncio.sleep(pause)
            pause = min(2 * pause, LOCKED_PAUSE_SECONDS_MAX)
            retried = await self._batcher.run([items[number] for number in locked], key=application_id)
            for number, result in zip(locked, retried, strict=True):
                results[number] = result
        return results


# `Dispatcher.combined_claim`. It takes the number of finishes by connection, the queues in which they may make a
# sequence's next task ready, and the queues and handlers of new tasks. It returns a claim for the cycle, or None.
CombinedClaim = Callable[[Mapping[str, int], set[str], set[tuple[str, int]]], LentClaim | None]
_NO_RESULT = Result("", Answer.COMMITTED)  # A batch needs one for an intake, which keeps its outcomes itself.


class CommitQueues:
    def __init__(self, *, threads: int, combined_claim: CombinedClaim = lambda *_: None, load: Load = UNLOADED) -> None:
        self._combined_claim = combined_claim
        self.pool = BoundedPool(
            "orbit-control", threads=threads, waiting_max=WAITING_MAX, billed_as=Use.RUNNING_TASKS, load=load
        )
        self.renewal_pool = BoundedPool(
            "orbit-renewal", threads=1, waiting_max=WAITING_MAX, billed_as=Use.RUNNING_TASKS, load=load
        )
        # finishes, releases, starts and new tasks
        self.dispatch: CommitQueue[Any] = CommitQueue(self._cycle, self.pool, load=load)
        self.renew: CommitQueue[RenewItem] = CommitQueue(in_thread(_renew), self.renewal_pool, self.pool, load=load)
        self.step: CommitQueue[StepItem] = CommitQueue(in_thread(_record_steps), self.pool, load=load)

    async def accept(self, intake: Intake) -> None:
        """Offers new tasks to a cycle, which may leave them to a transaction of their own."""
        application_id = intake.principal.application_id
        if intake.is_plain:
            await self.dispatch.run([intake], application_id=application_id)
        else:  # It may wait for the locks of other tasks, so it must keep no finish waiting.
            await self._run_cycle([], intake, self.pool, application_id)

    async def _cycle(self, batch: Sequence[Item | Intake], pool: BoundedPool, key: Hashable) -> Sequence[Result]:
        items = [item for item in batch if not isinstance(item, Intake)]
        intake = next((item for item in batch if isinstance(item, Intake)), None)  # A cycle takes only one.
        results = iter(await self._run_cycle(items, intake, pool, key))
        return [_NO_RESULT if isinstance(item, Intake) else next(results) for item in batch]

    async def _run_cycle(
        self, items: Sequence[Item], intake: Intake | None, pool: BoundedPool, key: Hashable
    ) -> Sequence[Result]:
        finishes = [item for item in items if isinstance(item, FinishItem)]
        successor_queues = {item.successor_queue_id for item in finishes if item.successor_queue_id}
        finishes_by_connection = Counter(item.connection_id for item in finishes)
        new_work = set() if intake is None else intake.new_work
        lent_claim = self._combined_claim(finishes_by_connection, successor_queues, new_work)
        if lent_claim is None:
            if not items:  # The intake would gain nothing here.
                return []
            return await pool.run(lambda: run_cycle(_with_tasks(items), None, intake).results, key=key)
        request, outcome_future = lent_claim
        outcome: ClaimOutcome | None = None
        try:
            results, outcome = await pool.run(lambda: run_cycle(_with_tasks(items), request, intake), key=key)
            return results
        finally:
            # The connections must drop the finished attempts before they get the tasks that take those slots.
            asyncio.get_running_loop().call_soon(outcome_future.set_result, outcome)

    def close(self, *, wait_seconds: float) -> None:
        self.pool.close(wait_seconds=wait_seconds)
        self.renewal_pool.close(wait_seconds=wait_seconds)


def _renew(items: Sequence[RenewItem]) -> list[Result]:
    with using_renewal_connection():
        return attempts.renew(_with_tasks(items), wait=False)


def _record_steps(items: Sequence[StepItem]) -> list[Result]:
    return steps.record(_with_tasks(items), wait=False)


def fetch_steps(item: FetchItem) -> Result:
    return step_reads.fetch(*_with_tasks([item]))


def _may_retry_in_parts(error: BaseException) -> bool:
    """Whether a failed batch may be retried in parts. Without a database connection, every part would fail."""
    if isinstance(error, CommitOutcomeUnknown | PoolTimeout):
        return False
    return not (isinstance(error, Error) and is_lost(error))


def _with_tasks[T: Item](items: Sequence[T]) -> Sequence[T]:
    """Fills in the task ids that the connections did not know. An item whose attempt is not found is answered LOST."""
    unknown: dict[tuple[str, frozenset[str] | None], list[AttemptRef]] = defaultdict(list)
    for item in items:
        for ref in item.attempts:
            if ref.task_id == NO_TASK_ID:
                unknown[ref.namespace_id, ref.queue_scope].append(ref)
    for (namespace_id, queue_scope), missing in unknown.items():
        tasks = history.locate(namespace_id, [ref.attempt_id for ref in missing], queue_scope)
        for ref in missing:
            ref.task_id = tasks.get(ref.attempt_id, NO_TASK_ID)
    return items
