"""Lets concurrent claims pass each other, although they all read the same first tasks.

A claim lines up *spares* behind the tasks that it has chosen, and locks the first free ones in that line. The number of
spares follows the contention that this process has met, so a server that is alone reads none.
"""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from tasks_app.domain.tasks.claims.capacity import Capacity
from tasks_app.domain.tasks.claims.values import Candidate, ClaimRequest

SPARES_MAX = 2048
_SPARES_MIN = 16

_spares: dict[str, int] = {}  # by the lowest of a claim's queue ids; a wrong number costs only time


class Line(NamedTuple):
    candidates: Sequence[Candidate]
    wanted: int


def spares_for(request: ClaimRequest) -> int:
    return _spares.get(min(request.queue_ids, default=""), 0)


def remember(request: ClaimRequest, passed: int) -> None:
    """Records how many tasks a claim has passed because others had them. Without contention, the spares decay."""
    needed = min(SPARES_MAX, _SPARES_MIN + 2 * passed) if passed else 0
    if spares := max(needed, spares_for(request) * 7 // 8):
        _spares[min(request.queue_ids)] = spares
    else:
        _spares.pop(min(request.queue_ids), None)


def widened(passed: int) -> int:
    """Returns the spares to read after a line was too short. They reach `SPARES_MAX` in at most three steps."""
    return min(SPARES_MAX, 4 * _SPARES_MIN + 8 * passed)


def lines(chosen: Sequence[Candidate], candidates: Sequence[Candidate], capacity: Capacity, spares: int) -> list[Line]:
    """Returns the chosen tasks with their spares. Urgent tasks have their own line if their slots are limited."""
    if capacity.urgent_left >= capacity.remaining:
        return [_line(chosen, candidates, spares)]
    return [
        _line(of_kind, [one for one in candidates if one.is_urgent == is_urgent], spares)
        for is_urgent in (True, False)
        if (of_kind := [one for one in chosen if one.is_urgent == is_urgent])
    ]


def _line(chosen: Sequence[Candidate], candidates: Sequence[Candidate], spares: int) -> Line:
    """Within a tier, the spares repeat the shares that the policy gave the queues. The other queues follow."""
    shares, taken = Counter((one.tier, one.queue_id) for one in chosen), set(chosen)
    seen: Counter[tuple[int, str]] = Counter()
    ranked = []
    for one in candidates if spares else ():
        if one not in taken:
            group = (one.tier, one.queue_id)
            ranked.append((one.tier, not shares[group], seen[group] // (shares[group] or 1), one))
            seen[group] += 1
    # Only so many were read from each queue, so an unread task could be more urgent than a later one.
    return Line([*chosen, *(one for *_, one in sorted(ranked)[:spares])], len(chosen))
