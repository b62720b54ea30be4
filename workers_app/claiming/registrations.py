"""Keeps what `dispatcher.py` knows about one connection, and builds the requests for its claims."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from tasks_app.domain.core.claims.values import Allocate, ClaimRequest, Offer, Share, UnsafeStarts
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.rules.attempt_items import Claimant, Starter
from workers_app.claiming.scheduler import ClaimTurn
from workers_app.claiming.spreading import SilentWorkerFilter, Slots, Spreading


class WorkerConnection(Protocol):
    connection_id: str

    @property
    def slots(self) -> int:
        """How many tasks the worker can run at once."""

    @property
    def reserve(self) -> int:
        """How many tasks the worker prefetches beyond its slots."""

    @property
    def is_full(self) -> bool:
        """Whether it has a task for each slot."""

    @property
    def slow_keys(self) -> frozenset[tuple[str, str | None]]:
        """The fairness keys, each with its queue, whose tasks are too slow to prefetch."""

    @property
    def starter_for_claims(self) -> Starter | None:
        """The worker, if a claim may start attempts for it. None if claims only reserve tasks for it."""

    def capacity_after(self, ended: int) -> int:
        """The number of tasks to claim once `ended` attempts have finished."""

    def unsafe_starts_after(self, ended: int, *, may_probe: bool) -> UnsafeStarts | None:
        """Allows the next claim to start tasks that are not safe to repeat, once `ended` attempts have finished.

        With `may_probe`, this can ask the worker whether it is alive.
        """

    def undo_starts(self, tasks: Sequence[TaskRow]) -> None:
        """Releases tasks that a claim may have started without offering them."""

    def deliver(self, offers: Sequence[Offer]) -> None:
        """Offers or releases committed reservations."""


@dataclass(slots=True)
class Registration:
    connection: WorkerConnection
    claimant: Claimant
    spreading: Spreading  # computes the worker's share of the waiting tasks
    # Set while the worker is silent. It restricts which tasks the worker's claims may take.
    silent_filter: SilentWorkerFilter | None = None

    def claim_request(self, turn: ClaimTurn, allocate: Allocate, now: float, *, ended: int) -> ClaimRequest:
        connection = self.connection
        if self.silent_filter is None:
            slow_keys = connection.slow_keys
            share = self._share(turn, now)
        else:
            allocate = self.silent_filter.restrict(allocate, turn.queue_ids, now)
            # Slow keys could cause an endless loop: a claim that will not prefetch a task is repeated at once if a slot
            # is free, but the filter may refuse every task.
            slow_keys = frozenset()
            share = None
        expects_work = not turn.is_speculative
        return ClaimRequest(
            self.claimant,
            turn.queue_ids,
            turn.limit,
            turn.urgent_limit,
            allocate,
            starter=connection.starter_for_claims,
            starts_ahead=connection.reserve > 0,
            unsafe_starts=connection.unsafe_starts_after(ended, may_probe=expects_work and turn.free_slots > 0),
            free_slots=turn.free_slots,
            slow_keys=slow_keys,
            is_speculative=turn.is_speculative,
            share=share,
        )

    def _share(self, turn: ClaimTurn, now: float) -> Share:
        connection = self.connection
        own = Slots(owned=connection.slots - turn.free_slots, total=connection.slots)
        return self.spreading.for_claim(turn.queue_ids, own, now, prefetches=connection.reserve > 0)
