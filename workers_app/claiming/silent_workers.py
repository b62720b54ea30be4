"""Limits a silent worker to the tasks that other workers leave waiting.

It is probably frozen, but it may be the only worker, and need not send anything before its next offer. Every server
claims for its free slots at least once per cycle, so no other worker is free for a task that stays claimable that long.
The servers therefore need not tell each other which workers are silent.
"""

from collections.abc import Mapping, Sequence

from tasks_app.domain.core.claims.values import Allocate, Candidate


class SilentWorkerFilter:
    def __init__(self, cycle_seconds: float) -> None:
        self._cycle_seconds = cycle_seconds
        self._first_seen: dict[tuple[str, ...], dict[str, float]] = {}  # by the claim's queues, then by task

    def restrict(self, allocate: Allocate, queue_ids: tuple[str, ...], now: float) -> Allocate:
        """Returns an allocation that takes nothing unless a candidate has waited for a cycle. It then chooses among
        all, so that priorities and fairness apply.
        """
        # A claim that takes tasks restarts the wait.
        earlier = self._first_seen.pop(queue_ids, {})

        def choose(
            candidates: Sequence[Candidate], limit: int, weights: Mapping[str, int], urgent_limit: int
        ) -> list[Candidate]:
            first_seen = {candidate.task_id: earlier.get(candidate.task_id, now) for candidate in candidates}
            if any(now - seen_at >= self._cycle_seconds for seen_at in first_seen.values()):
                return allocate(candidates, limit, weights, urgent_limit)
            self._first_seen[queue_ids] = first_seen
            return []

        return choose
