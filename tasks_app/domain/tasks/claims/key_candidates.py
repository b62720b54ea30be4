"""Finds a claim's candidates in a queue that has fairness keys (docs/internals/decisions/fairness-keys.md).

It reads the first keys (`key_index.py`), then their first tasks (`key_tasks.py`), and lets
`rules/key_choice.py` order them. A claim of n tasks serves at most n keys, so its cost depends neither on the number of
keys nor on their backlogs.

Nothing here locks or changes a row. Keys whose rows are out of date are noted in the ledger, which corrects them.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from tasks_app.databases.transactions import Tx
from tasks_app.domain.fairness import backlogs
from tasks_app.domain.fairness.changes import Group
from tasks_app.domain.limits import key_gates
from tasks_app.domain.tasks.claims.capacity import Capacity, is_scarce
from tasks_app.domain.tasks.claims.key_index import Backlog, FirstKeys, read_first_keys
from tasks_app.domain.tasks.claims.key_tasks import read_first_tasks
from tasks_app.domain.tasks.claims.ready_index import Seek
from tasks_app.domain.tasks.claims.values import Candidate
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.rules import key_choice
from tasks_app.rules.key_choice import Contender, Key

_READS_MAX = 4  # per call, if the keys that it reads keep turning out to be held or to have no task


class _KeysWithTasks(NamedTuple):
    first: FirstKeys
    contenders: list[Contender]  # the keys that may take a slot; the tasks without a key count as one
    tasks: dict[Key, list[Candidate]]


def candidates(
    ledger: Ledger, queue_id: str, seeks: Sequence[Seek], capacity: Capacity, tried: Collection[str]
) -> list[Candidate]:
    """Returns the queue's next untried tasks, numbered in the order in which they get slots.

    It records in `capacity` which keys have limits, and when a start rate allows the next start.
    """
    first, contenders, tasks = _read_keys_and_tasks(ledger, queue_id, seeks, capacity, tried)
    chosen = key_choice.choose(
        contenders, tasks, clock=first.clock, limit=capacity.remaining, urgent_limit=capacity.urgent_left
    )
    slow = [contender for contender in contenders if (queue_id, contender.key) in capacity.slow_keys]
    fitting = key_choice.until_slow_key([key for key, _ in chosen], slow, free_slots=capacity.free_slots)
    capacity.needs_free_slot = fitting < len(chosen)
    del chosen[fitting:]
    _note_next_start(capacity, first.backlogs, Counter(key for key, _ in chosen), ledger.tx.now_us)
    return [candidate._replace(position=position) for position, (_, candidate) in enumerate(chosen)]


def _read_keys_and_tasks(
    ledger: Ledger, queue_id: str, seeks: Sequence[Seek], capacity: Capacity, tried: Collection[str]
) -> _KeysWithTasks:
    """Reads the keys whose turn is next, and their first tasks. Reads again if unusable rows may have hidden a key."""
    tx = ledger.tx
    skipped: set[tuple[str, Group]] = set()
    extra_rows = 0
    for _ in range(_READS_MAX):
        first = read_first_keys(ledger, queue_id, seeks, capacity, tried, skipped, extra_rows)
        held = [backlog for backlog in first.backlogs if backlog.gate.hold(tx.now_us) is not None]
        usable = [backlog for backlog in first.backlogs if backlog.gate.hold(tx.now_us) is None]
        contenders = {backlog.key: _contender(backlog, tx.now_us) for backlog in usable}
        tasks, empty = _read_tasks(tx, queue_id, _wanted(first, usable, contenders, capacity), tried)
        _note_limits(capacity, queue_id, first)

        # Such a row may have hidden a key that should come before those that were read.
        stale = [backlog for backlog in held if backlog.opens_at == backlogs.OPEN] + empty
        for backlog in stale:
            ledger.keys.of(queue_id, backlog.key).may_be_empty = True
            skipped.add((backlog.key, backlog.group))
        if capacity.has_tiers and _limits_may_hide_keys(usable, contenders, capacity.remaining, extra_rows):
            extra_rows += 2 * len(usable)
        elif not stale:
            break
    else:  # Every read was incomplete, so the next claim continues the search.
        capacity.may_have_more = True

    tasks[None] = first.keyless_tasks
    return _KeysWithTasks(first, [first.keyless, *contenders.values()], tasks)


def _limits_may_hide_keys(
    usable: Sequence[Backlog], contenders: Mapping[str, Contender], wanted: int, extra_rows: int
) -> bool:
    """Whether the read was filled by keys that have more tiers than their limits let them use."""
    rows = Counter(backlog.key for backlog in usable)
    useful = sum(min(count, contenders[key].allowance or count) for key, count in rows.items())
    row_limit = 2 * wanted + extra_rows  # as in the query of `key_index.py`
    return useful < wanted and len(usable) >= row_limit


def _contender(backlog: Backlog, now_us: int) -> Contender:
    gate = backlog.gate
    return Contender(backlog.key, gate.weight, gate.running, backlog.turn, backlog.turn_at, gate.allowance(now_us))


# -- The first tasks of those keys


def _wanted(
    first: FirstKeys, usable: Sequence[Backlog], contenders: Mapping[str, Contender], capacity: Capacity
) -> list[tuple[Backlog, int]]:
    """Returns the backlogs that the claim may take tasks from, each with the most that it can take."""
    tiers: dict[int, dict[Key, Contender]] = defaultdict(dict)
    for backlog in usable:
        tiers[backlog.group.tier][backlog.key] = contenders[backlog.key]
    for task in first.keyless_tasks:
        tiers[task.tier][None] = first.keyless
    by_tier = {tier: list(of_tier.values()) for tier, of_tier in tiers.items()}
    most = key_choice.demand(by_tier, limit=capacity.remaining, urgent_limit=capacity.urgent_left)
    return [(backlog, count) for backlog in usable if (count := most[backlog.key, backlog.group.tier])]


def _read_tasks(
    tx: Tx, queue_id: str, wanted: Sequence[tuple[Backlog, int]], tried: Collection[str]
) -> tuple[dict[Key, list[Candidate]], list[Backlog]]:
    """Returns the first untried tasks of each key in order, and the backlogs that have none."""
    tasks: dict[Key, list[Candidate]] = defaultdict(list)
    with_tasks: set[tuple[str, Group]] = set()
    found = read_first_tasks(tx, queue_id, [(backlog, count + len(tried)) for backlog, count in wanted])
    for candidate, key, group in sorted(found):
        if candidate.task_id not in tried:
            with_tasks.add((key, group))
            tasks[key].append(candidate)
    return tasks, [backlog for backlog, _ in wanted if (backlog.key, backlog.group) not in with_tasks]


# -- What the claim's caller needs to know about limits


def _note_limits(capacity: Capacity, queue_id: str, first: FirstKeys) -> None:
    for backlog in first.backlogs:
        if is_scarce(backlog.gate, capacity.remaining):
            capacity.scarce_keys.add((queue_id, backlog.key))
    if first.next_opens_at is not None:
        capacity.has_blocked_keys = True
        if first.next_opens_at != backlogs.CLOSED:
            capacity.retry_by(first.next_opens_at)


def _note_next_start(capacity: Capacity, found: Sequence[Backlog], chosen: Counter[Key], now_us: int) -> None:
    """Records when the keys whose start rates this claim uses up can start a task again."""
    for backlog in found:
        if (budget := backlog.gate.budget) is not None:
            gate = backlog.gate.after(running=chosen[backlog.key], reserved=chosen[backlog.key])
            if gate.hold(now_us) is key_gates.KeyHold.START_RATE:
                # If the whole bucket is reserved, the refill begins when those tasks start, and no hint announces that.
                capacity.retry_by(gate.next_start_at(now_us) or now_us + budget.per_us // budget.starts)
