"""Divides a claim in a STRICT namespace among its queues, the highest tier first.

Inside a tier, the queues that have work share the limit in three stages:

 1. one each, while the limit allows;
 2. up to a target of `limit × weight / Σ weight`, rounded down;
 3. the rest, one by one.

A smooth weighted round robin *picks* each task's queue. Every queue gains its weight as *credit*, and the eligible one
with the most wins and pays the sum of the weights. Credits carry over to the next claim, so that rounding evens out.
They are capped, because stage 1 ignores the weights and would let one grow without end.

An application has at most one running claim on a server, so its credits cannot change during a claim.
"""

from collections import ChainMap, defaultdict
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tasks_app.domain.core.claims.values import Candidate

Credits = dict[tuple[str, int, str], int]  # by (namespace, priority, queue); a queue without credit has no entry


class Allocation:
    def __init__(self, credits: Credits, namespace_id: str) -> None:
        self._credits = credits
        self._changed: Credits = {}
        self._namespace_id = namespace_id

    def __call__(
        self, candidates: Sequence[Candidate], limit: int, weights: Mapping[str, int], urgent_limit: int
    ) -> list[Candidate]:
        credits = ChainMap(self._changed, self._credits)
        picked: list[Candidate] = []
        for priority, tier in groupby(sorted(candidates), key=lambda candidate: -candidate.tier):
            # The urgent tiers come first, so `picked` has only urgent tasks while `urgent_limit` applies.
            tier_limit = min(limit, urgent_limit) if priority > 0 else limit
            remaining = tier_limit - len(picked)
            if remaining <= 0:
                continue
            by_queue: dict[str, list[Candidate]] = defaultdict(list)
            for candidate in tier:
                by_queue[candidate.queue_id].append(candidate)
            counts, new_credits = _share_tier(
                limit=remaining,
                available={queue: len(by_queue[queue]) for queue in weights},
                weights=weights,
                credits={queue: credits.get((self._namespace_id, priority, queue), 0) for queue in weights},
            )
            self._changed.update(
                {(self._namespace_id, priority, queue): credit for queue, credit in new_credits.items()}
            )
            for queue, count in counts.items():
                picked += by_queue[queue][:count]
        return picked

    def keep(self) -> None:
        """Saves the credits. Call it only after the claim has committed."""
        for key, credit in self._changed.items():
            if credit:
                self._credits[key] = credit
            else:
                self._credits.pop(key, None)


def _share_tier(
    *, limit: int, available: Mapping[str, int], weights: Mapping[str, int], credits: Mapping[str, int]
) -> tuple[dict[str, int], dict[str, int]]:
    """Returns how many tasks to take from each queue, in the order of their first picks, and the new credits."""
    candidates_left = dict(available)
    credit = dict(credits)
    picks: dict[str, int] = {}
    competing = _competing(candidates_left, credit)
    total_weight = sum(weights[queue] for queue in competing)
    credit_max = total_weight
    targets = {queue: limit * weights[queue] // total_weight for queue in competing}

    for _ in range(limit):
        if not competing:
            break
        unserved = [queue for queue in competing if queue not in picks]
        below_target = [queue for queue in competing if picks.get(queue, 0) < targets[queue]]
        eligible = unserved or below_target or competing  # the stages 1, 2 and 3
        for queue in competing:
            credit[queue] += weights[queue]
        winner = min(eligible, key=lambda queue: (-credit[queue], queue))
        credit[winner] -= total_weight
        picks[winner] = picks.get(winner, 0) + 1
        candidates_left[winner] -= 1
        if candidates_left[winner] == 0 and sum(picks.values()) < limit:
            competing = _competing(candidates_left, credit)
            total_weight = sum(weights[queue] for queue in competing)
    for queue in competing:
        credit[queue] = max(-credit_max, min(credit_max, credit[queue]))
    return picks, credit


def _competing(left: Mapping[str, int], credit: dict[str, int]) -> list[str]:
    """Also resets the credit of the queues that have no candidates left."""
    for queue in left:
        if left[queue] <= 0:
            credit[queue] = 0
    return sorted(queue for queue in left if left[queue] > 0)
