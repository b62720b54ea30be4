"""Chooses which fairness keys of a queue get the free slots (docs/internals/decisions/keys.md).

Only the keys that have a task in the most urgent tier compete for a slot. It goes to the key with:

1. The lowest *share*: the slots that the key occupies, divided by its weight.
2. Among equal shares, the earliest *turn* in a weighted round robin.
3. Among equal turns, the turn that was assigned first.

The round robin uses stride scheduling. The queue has a *clock*, which is a counter and not a time. When a key is
served, the clock advances to the key's turn, and the key's next turn is `ROUND / weight` after the clock. So a key with
weight 2 is served twice in each round. A new key's turn is counted from the clock too, so idling earns no credit.
"""

import heapq
from bisect import bisect_left
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

ROUND: Final = 7_207_200  # the length of a round on the clock; the common weights divide it
_SHARE_SCALE: Final = 10_000  # large enough to tell apart any two fractions whose denominators are at most 100

Key = str | None  # None stands for the tasks without a key


class Contender(NamedTuple):
    key: Key
    weight: int
    running: int
    turn: int
    turn_at: int  # when it got that turn
    allowance: int | None = None  # how many more tasks its limits allow, at least 1; None without limits


class Tiered(Protocol):
    @property
    def tier(self) -> int:
        """The negated priority under STRICT, and otherwise 0."""


def choose[T: Tiered](
    contenders: Sequence[Contender], tasks: Mapping[Key, Sequence[T]], *, clock: int, limit: int, urgent_limit: int
) -> list[tuple[Key, T]]:
    """Returns up to `limit` tasks, in the order in which they get slots.

    At most `urgent_limit` of them are urgent. `tasks` has each key's tasks in dispatch order.
    """
    waiting = {contender.key: deque(tasks.get(contender.key, ())) for contender in contenders}
    heap = [
        (waiting[contender.key][0].tier, rank_of(contender), contender)
        for contender in contenders
        if waiting[contender.key]
    ]
    heapq.heapify(heap)
    latest_turn_at = max((contender.turn_at for contender in contenders), default=0)

    chosen: list[tuple[Key, T]] = []
    while heap and len(chosen) < limit:
        tier, _, contender = heapq.heappop(heap)
        task = waiting[contender.key].popleft()
        # Urgent tasks come first, so at an urgent task, `len(chosen)` is the number of urgent ones chosen so far.
        # An urgent task beyond `urgent_limit` is dropped, and its key competes again with its next task.
        is_urgent = tier < 0
        if not is_urgent or len(chosen) < urgent_limit:
            chosen.append((contender.key, task))
            clock, turn = take_turn(clock, contender.turn, contender.weight)
            # `turn_at` only breaks ties, so any value that is later than all others will do.
            contender = _served(contender, turn, turn_at=latest_turn_at + len(chosen))
        if waiting[contender.key] and contender.allowance != 0:
            heapq.heappush(heap, (waiting[contender.key][0].tier, rank_of(contender), contender))
    return chosen


def until_slow_key(chosen: Sequence[Key], slow: Sequence[Contender], *, free_slots: int) -> int:
    """Returns how many of the chosen tasks to take, so that no second task of a slow key is prefetched.

    `chosen` has the key of each chosen task, in order. The first `free_slots` tasks start at once, and the worker
    prefetches the rest. `slow` has the keys whose latest task on that worker was slow.

    A prefetched task starts as soon as any slot is free, whatever the shares are by then. A slow key could thus come to
    occupy nearly every slot. So if such a key already has a slot, its task is not prefetched. Neither are the tasks
    after it: the worker then runs out of prefetched tasks, and the slow key can compete for a free slot.
    """
    has_a_slot = {contender.key: contender.running > 0 for contender in slow}
    for number, key in enumerate(chosen):
        if key in has_a_slot:
            if has_a_slot[key] and number >= free_slots:
                return number
            has_a_slot[key] = True
    return len(chosen)


def share_of(running: int, weight: int) -> int:
    """Returns an integer that sorts exactly as `running / weight` does."""
    return running * _SHARE_SCALE // weight


def running_of(share: int, weight: int) -> int:
    """The inverse of `share_of`. It rounds up, because `share_of` rounds down."""
    return -(-share * weight // _SHARE_SCALE)


def next_turn(clock: int, weight: int) -> int:
    return clock + ROUND // weight


def take_turn(clock: int, turn: int, weight: int) -> tuple[int, int]:
    """Serves a key, and returns the new clock and the key's next turn."""
    clock = max(clock, turn)
    return clock, next_turn(clock, weight)


class ServedKey(NamedTuple):
    key: Key
    clock: int | None  # the clock after the key was served; None if the claim did not know the key's position


class Position(NamedTuple):
    turn: int
    turn_at: int
    weight: int


@dataclass(slots=True)
class RoundRobin:
    clock: int
    positions: dict[Key, Position]

    def serve(self, key: Key) -> ServedKey:
        position = self.positions.get(key)
        if position is None:
            return ServedKey(key, None)
        self.clock, turn = take_turn(self.clock, position.turn, position.weight)
        self.positions[key] = position._replace(turn=turn)
        return ServedKey(key, self.clock)

    def replay(self, turns: Sequence[ServedKey], now_us: int) -> None:
        """Applies the turns that claims have used. Each claim worked on its own, earlier copy of this round robin.

        Two claims may therefore have used the same turn of a key. The key's turn then advances twice, but the clock
        advances only as far as the claims saw it. Otherwise the clock would pass the turns of all waiting keys, and
        their weights would not count in that round.
        """
        for number, (key, clock) in enumerate(turns):
            position = self.positions.get(key)
            if position is not None:
                if clock is None:  # The claim did not know the key's position, so the key takes its turn only now.
                    clock = max(self.clock, position.turn)
                _, turn = take_turn(clock, position.turn, position.weight)
                self.positions[key] = Position(turn, now_us + number, position.weight)  # `number` keeps the order.
            self.clock = max(self.clock, clock or 0)


def demand(tiers: Mapping[int, Sequence[Contender]], *, limit: int, urgent_limit: int) -> dict[tuple[Key, int], int]:
    """Returns the most tasks that `choose` can take from each key and tier, so that a claim need not read more.

    `tiers` lists the keys that have at least one task in each tier. How many tasks they have is not known yet. So for
    each key, this assumes its best case, in which each of the other keys, its *rivals*, has only one task.

    Take 5 slots and 3 idle keys of equal weight. Each key can get at most 3 slots, because its two rivals get one each.
    """
    tasks_max: dict[tuple[Key, int], int] = {}
    keys_of_earlier_tiers: set[Key] = set()
    slots_of_earlier_tiers = 0  # a lower bound
    for tier, contenders in sorted(tiers.items()):
        tier_limit = min(limit, urgent_limit) if tier < 0 else limit
        room = max(0, tier_limit - slots_of_earlier_tiers)
        # The rank of a key that may have been served in an earlier tier is unknown, so it does not count as a rival.
        rivals = sorted(rank_of(contender) for contender in contenders if contender.key not in keys_of_earlier_tiers)
        for contender in contenders:
            tasks_max[contender.key, tier] = _most_tasks(
                contender, rivals, room, is_rival=contender.key not in keys_of_earlier_tiers
            )
        slots_of_earlier_tiers += min(room, len(rivals))
        keys_of_earlier_tiers.update(contender.key for contender in contenders)
    return tasks_max


class _Rank(NamedTuple):
    share: int
    turn: int
    turn_at: int
    name: str  # makes the order total; no key is empty


def rank_of(contender: Contender) -> _Rank:
    share = share_of(contender.running, contender.weight)
    return _Rank(share, contender.turn, contender.turn_at, contender.key or "")


def _served(contender: Contender, turn: int, *, turn_at: int) -> Contender:
    allowance = None if contender.allowance is None else contender.allowance - 1
    return Contender(contender.key, contender.weight, contender.running + 1, turn, turn_at, allowance)


def _most_tasks(contender: Contender, rivals: Sequence[_Rank], room: int, *, is_rival: bool) -> int:
    """Counts the key's tasks that fit into `room` slots if each rival takes one slot as soon as it ranks first.

    `rivals` has the sorted ranks of the competing keys. `is_rival` says whether this key's own rank is among them.
    """
    count, rank = 0, rank_of(contender)
    ahead = bisect_left(rivals, rank)
    while count + ahead < room and count != contender.allowance:
        count += 1
        # A key's turn only increases, so its current turn gives the best rank that it can have.
        rank = _Rank(share_of(contender.running + count, contender.weight), rank.turn, rank.turn_at, rank.name)
        ahead = bisect_left(rivals, rank)
        if is_rival:  # `rivals` includes this key's original rank, which is now ahead too and must not count.
            ahead -= 1
    return count
