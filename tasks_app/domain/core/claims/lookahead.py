"""Lets concurrent claims pass each other, although they all read the same first tasks.

The number of spares follows the contention that this process has met, so a server that is alone reads none.
"""

from collections import Counter
from collections.abc import Container, Sequence
from itertools import takewhile
from typing import NamedTuple

from tasks_app.domain.core.claims.capacity import Capacity
from tasks_app.domain.core.claims.values import Candidate, ClaimRequest

SPARES_MAX = 2048
_SPARES_MIN = 16

_spares: dict[str, int] = {}  # by the lowest of a claim's queue ids; a wrong number costs only time


class Line(NamedTuple):
    candidates: Sequence[Candidate]
    wanted: int

    def without(self, task_ids: Container[str]) -> Line:
        """Leaves out these tasks. The spares end at the first of them, so that no later one overtakes it."""
        chosen = [candidate for candidate in self.candidates[: self.wanted] if candidate.task_id not in task_ids]
        spares = takewhile(lambda candidate: candidate.task_id not in task_ids, self.candidates[self.wanted :])
        return Line([*chosen, *spares], len(chosen))


def spares_for(request: ClaimRequest) -> int:
    return _spares.get(min(request.queue_ids, default=""), 0)


def remember(request: ClaimRequest, passed: int) -> None:
    """Sets the spares of later claims from the number of tasks that this one had to pass. They shrink slowly."""
    needed = min(SPARES_MAX, _SPARES_MIN + 2 * passed) if passed else 0
    decayed = spares_for(request) * 7 // 8
    spares = max(needed, decayed)
    if spares:
        _spares[min(request.queue_ids)] = spares
    else:
        _spares.pop(min(request.queue_ids), None)


def widened(passed: int) -> int:
    """Returns the spares to read after the claim has had to pass tasks."""
    return min(SPARES_MAX, 4 * _SPARES_MIN + 8 * passed)


def lines(chosen: Sequence[Candidate], candidates: Sequence[Candidate], capacity: Capacity, spares: int) -> list[Line]:
    """Returns the chosen tasks with their spares.

    If the slots for urgent tasks are limited, those tasks get their own line, so that no urgent spare replaces a normal
    task.
    """
    if capacity.urgent_left >= capacity.remaining:
        return [_line(chosen, candidates, spares)]
    separate_lines = []
    for is_urgent in (True, False):
        chosen_of_kind = [candidate for candidate in chosen if candidate.is_urgent == is_urgent]
        if chosen_of_kind:
            all_of_kind = [candidate for candidate in candidates if candidate.is_urgent == is_urgent]
            separate_lines.append(_line(chosen_of_kind, all_of_kind, spares))
    return separate_lines


def _line(chosen: Sequence[Candidate], candidates: Sequence[Candidate], spares: int) -> Line:
    """Returns the chosen tasks, followed by spares that keep their proportions among the queues of each tier."""
    if not spares:
        return Line(list(chosen), len(chosen))
    shares = Counter((candidate.tier, candidate.queue_id) for candidate in chosen)
    already_chosen = set(chosen)
    seen: Counter[tuple[int, str]] = Counter()
    ranked = []
    for candidate in candidates:
        if candidate in already_chosen:
            continue
        group = (candidate.tier, candidate.queue_id)
        has_no_share = not shares[group]
        # Spares are taken in rounds. In each, a queue gives as many as it had among the chosen tasks of that tier.
        repetition = seen[group] // (shares[group] or 1)
        ranked.append((candidate.tier, has_no_share, repetition, candidate))
        seen[group] += 1
    # Only `spares` extra tasks were read from each queue. Beyond that number, an unread task could rank higher.
    first_spares = [candidate for *_, candidate in sorted(ranked)[:spares]]
    return Line([*chosen, *first_spares], len(chosen))
