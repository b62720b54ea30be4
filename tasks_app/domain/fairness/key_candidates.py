"""Finds a claim's candidates in a queue that has fairness keys, without locks.

A claim of n tasks serves at most n keys, so its cost depends neither on the number of keys nor on their tasks.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from typing import Final, NamedTuple

from tasks_app.contract import key_choice
from tasks_app.contract.key_choice import Contender, Key
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.claims.capacity import Capacity
from tasks_app.domain.core.claims.ready_index import Read, Seek, run_together
from tasks_app.domain.core.claims.values import Candidate
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.fairness import backlogs
from tasks_app.domain.fairness.changes import Group
from tasks_app.domain.fairness.key_index import Backlog, FirstKeys, read_first_keys
from tasks_app.domain.limits import key_gates
from tasks_app.domain.limits.queue_limits import is_scarce

_READS_MAX = 4  # how often a queue's keys are read, if they keep turning out to be closed or to have no task

_COLUMNS: Final = "t.tier, t.dispatch_at, t.available_at, t.task_id, t.fairness_key, t.lane, t.handler_ref"


class _KeysWithTasks(NamedTuple):
    first: FirstKeys  # the backlogs whose turn is next, and the first tasks without a key
    contenders: list[Contender]
    tasks: dict[Key, list[Candidate]]


def read(ledger: Ledger, seeks: Sequence[Seek], capacity: Capacity, tried: Collection[str]) -> list[Candidate]:
    """Returns the candidates, and notes in `capacity` the limits that the rest of the claim must observe."""
    reads = []
    for queue_id in sorted(capacity.fairness.queues):
        own_seeks = [seek for seek in seeks if seek.queue_id == queue_id]
        if own_seeks:
            reads.append(_read_queue(ledger, queue_id, own_seeks, capacity, tried))
    return list(chain.from_iterable(run_together(ledger.tx, reads)))


def _read_queue(
    ledger: Ledger, queue_id: str, seeks: Sequence[Seek], capacity: Capacity, tried: Collection[str]
) -> Read[list[Candidate]]:
    """Returns the queue's next untried tasks in the order in which they get slots."""
    with_spares = _with_spares(capacity)
    first, contenders, tasks = yield from _read_keys_and_tasks(ledger, queue_id, seeks, capacity, with_spares, tried)
    capacity.may_have_more |= with_spares.may_have_more
    passed = capacity.contention.passed
    for contender in contenders:
        if contender.allowance is not None:
            # The claim cannot take the tasks that it has passed, so they must not use up the key's allowance.
            tasks[contender.key] = [task for task in tasks.get(contender.key, ()) if task.task_id not in passed]
    chosen = key_choice.choose(
        contenders, tasks, clock=first.clock, limit=with_spares.remaining, urgent_limit=with_spares.urgent_left
    )
    chosen_keys = [key for key, _ in chosen]
    takeable_count = _stop_at_slow_key(capacity, queue_id, contenders, chosen_keys)
    _note_next_start(capacity, first.backlogs, Counter(chosen_keys[:takeable_count]), ledger.tx.now_us)
    del chosen[takeable_count + capacity.contention.spares :]
    return [candidate._replace(position=position) for position, (_, candidate) in enumerate(chosen)]


def _stop_at_slow_key(capacity: Capacity, queue_id: str, contenders: Sequence[Contender], keys: Sequence[Key]) -> int:
    """Returns how many of the chosen tasks the worker may take.

    A prefetched task starts regardless of shares, so a *slow* key, whose latest task ran long, could occupy every slot.
    Once such a key has a running or chosen task, neither its next task nor any later one is prefetched.
    """
    fairness = capacity.fairness
    slow = [contender for contender in contenders if (queue_id, contender.key) in fairness.slow_keys]
    fairness.busy_keys.update((queue_id, contender.key) for contender in slow if contender.running)
    takeable_count = key_choice.until_slow_key(keys, slow, free_slots=fairness.free_slots)
    fairness.before_slow_key = takeable_count
    fairness.needs_free_slot = takeable_count < min(len(keys), capacity.remaining)
    return takeable_count


def _with_spares(capacity: Capacity) -> Capacity:
    # If only some slots may go to urgent tasks, an urgent spare must not replace a normal task. Each kind then needs
    # its own spares.
    has_urgent_limit = 0 < capacity.urgent_left < capacity.remaining
    sets_of_spares = 2 if has_urgent_limit else 1
    spares = capacity.contention.spares
    urgent_left = capacity.urgent_left + spares if capacity.urgent_left > 0 else 0
    return replace(capacity, remaining=capacity.remaining + sets_of_spares * spares, urgent_left=urgent_left)


def _read_keys_and_tasks(
    ledger: Ledger,
    queue_id: str,
    seeks: Sequence[Seek],
    capacity: Capacity,
    with_spares: Capacity,
    tried: Collection[str],
) -> Read[_KeysWithTasks]:
    """Reads the keys whose turn is next, and their first tasks.

    The query returns a limited number of backlog rows. If some are useless, a key that deserves a slot may have been
    cut off, so the read is repeated. A row is useless if its key's limits allow no task of it, or if it is *stale*: it
    is stored as open, but its key is closed or has no task.
    """
    tx = ledger.tx
    skipped: set[tuple[str, Group]] = set()
    extra_rows = 0
    for _ in range(_READS_MAX):
        first = yield from read_first_keys(
            ledger, queue_id, seeks, with_spares, tried, skipped=skipped, extra_rows=extra_rows
        )
        closed = [backlog for backlog in first.backlogs if backlog.gate.closed_reason(tx.now_us) is not None]
        usable = [backlog for backlog in first.backlogs if backlog.gate.closed_reason(tx.now_us) is None]
        contenders = {backlog.key: _contender(backlog, tx.now_us) for backlog in usable}
        tasks_per_backlog = _tasks_to_read(first, usable, contenders, capacity, with_spares)
        # `tasks_per_backlog` is always enough for the claim itself, but it only estimates which keys have the spares.
        # If a key runs out, its tier needs more spares from the other keys.
        per_tier = with_spares.remaining if capacity.contention.spares else 0
        tasks, empty = yield from _read_tasks(tx, queue_id, tasks_per_backlog, tried, per_tier=per_tier)
        _note_limits(capacity, queue_id, first)

        stale = [backlog for backlog in closed if backlog.opens_at == backlogs.OPEN] + empty
        for backlog in stale:
            ledger.keys.of(queue_id, backlog.key).may_be_empty = True  # The flush will correct the key's rows.
            skipped.add((backlog.key, backlog.group))
        if capacity.has_tiers and _limits_may_hide_keys(usable, contenders, with_spares.remaining, extra_rows):
            extra_rows += 2 * len(usable)  # The next read takes about three times as many rows.
        elif not stale:
            break
    else:  # Every read was incomplete, so the next claim continues the search.
        capacity.may_have_more = True

    tasks[None] = first.keyless_tasks
    return _KeysWithTasks(first, [first.keyless, *contenders.values()], tasks)


def _limits_may_hide_keys(
    usable: Sequence[Backlog], contenders: Mapping[str, Contender], wanted: int, extra_rows: int
) -> bool:
    """Whether the read reached its row limit with too few useful rows.

    A key has a row for each tier, even if its limits allow fewer tasks.
    """
    rows = Counter(backlog.key for backlog in usable)
    useful = sum(min(count, contenders[key].allowance or count) for key, count in rows.items())
    row_limit = 2 * wanted + extra_rows  # `key_index._backlogs_query` explains this limit.
    return useful < wanted and len(usable) >= row_limit


def _contender(backlog: Backlog, now_us: int) -> Contender:
    gate = backlog.gate
    return Contender(backlog.key, gate.weight, gate.running, backlog.turn, backlog.turn_at, gate.allowance(now_us))


def _tasks_to_read(
    first: FirstKeys,
    usable: Sequence[Backlog],
    contenders: Mapping[str, Contender],
    capacity: Capacity,
    with_spares: Capacity,
) -> list[tuple[Backlog, int]]:
    by_tier_and_key: dict[int, dict[Key, Contender]] = defaultdict(dict)
    for backlog in usable:
        by_tier_and_key[backlog.group.tier][backlog.key] = contenders[backlog.key]
    for task in first.keyless_tasks:
        by_tier_and_key[task.tier][None] = first.keyless
    by_tier = {tier: list(of_tier.values()) for tier, of_tier in by_tier_and_key.items()}
    # The lengths of the backlogs are unknown, so read the most tasks that each key could win. A key wins the most if
    # every other key has only one task, which is what `demand` assumes.
    to_read = Counter(key_choice.demand(by_tier, limit=capacity.remaining, urgent_limit=capacity.urgent_left))
    if capacity.contention.spares:
        # The total of `demand` grows with the square of the limit, which is too much for the spares. They are estimated
        # by simulating the choice with keys that never run out of tasks. Each tier is simulated alone and may fill the
        # whole limit, so the stand-ins all have tier 0, to which `urgent_limit` does not apply.
        stand_in_tasks = [Group(0, 0, 0)] * with_spares.remaining  # `choose` reads only their tier.
        for tier, of_tier in by_tier.items():
            endless = dict.fromkeys(by_tier_and_key[tier], stand_in_tasks)
            turns = key_choice.choose(of_tier, endless, clock=first.clock, limit=with_spares.remaining, urgent_limit=0)
            to_read |= Counter((key, tier) for key, _ in turns)  # This keeps the larger of each two counts.
    return [(backlog, to_read[backlog.key, backlog.group.tier]) for backlog in usable]


def _read_tasks(
    tx: Tx, queue_id: str, wanted: Sequence[tuple[Backlog, int]], tried: Collection[str], *, per_tier: int
) -> Read[tuple[dict[Key, list[Candidate]], list[Backlog]]]:
    """Returns the first untried tasks of each key, and the backlogs that have none.

    `wanted` says how many tasks to read from each backlog. If a tier then has fewer than `per_tier`, a second query
    takes more from the backlogs that have not run out.
    """
    tasks: dict[Key, list[Candidate]] = defaultdict(list)
    with_tasks: set[tuple[str, Group]] = set()
    first_read = [(backlog, count + len(tried)) for backlog, count in wanted if count]
    key_tasks = yield from _read_first_tasks(tx, queue_id, first_read)

    in_backlog = Counter((task.key, task.group) for task in key_tasks)
    in_tier = Counter(task.group.tier for task in key_tasks)
    second_read = []
    for backlog, count in wanted:
        missing = per_tier - in_tier[backlog.group.tier]
        may_have_more = in_backlog[backlog.key, backlog.group] >= count
        if missing > 0 and may_have_more:
            second_read.append((backlog, count + len(tried) + missing))
    key_tasks += yield from _read_first_tasks(tx, queue_id, second_read)

    by_id = {task.candidate.task_id: task for task in key_tasks}  # The second read repeats tasks of the first.
    for candidate, key, group in sorted(by_id.values()):
        if candidate.task_id not in tried:
            with_tasks.add((key, group))
            tasks[key].append(candidate)
    empty = [backlog for backlog, count in wanted if count and (backlog.key, backlog.group) not in with_tasks]
    return tasks, empty


def _note_limits(capacity: Capacity, queue_id: str, first: FirstKeys) -> None:
    for backlog in first.backlogs:
        # A key is *scarce* if it has a start rate or is near its `max_running`. A worker must not prefetch its tasks,
        # because they would use up the key's limit while other workers could run them.
        if is_scarce(backlog.gate, capacity.remaining):
            capacity.limits.scarce_keys.add((queue_id, backlog.key))
    if first.next_opens_at is not None:
        capacity.limits.has_blocked_keys = True
        if first.next_opens_at != backlogs.CLOSED:  # `CLOSED` means that no time is known.
            capacity.retry_by(first.next_opens_at)


def _note_next_start(capacity: Capacity, found: Sequence[Backlog], chosen: Counter[Key], now_us: int) -> None:
    """Notes when to claim again for the keys whose start rates this claim uses up."""
    for backlog in found:
        budget = backlog.gate.budget
        if budget is not None:
            # A reserved task counts as running too.
            gate = backlog.gate.after(running=chosen[backlog.key], reserved=chosen[backlog.key])
            if gate.closed_reason(now_us) is key_gates.ClosedReason.START_RATE:
                # `next_start_at` is None if the reserved tasks would empty even a full bucket. No hint announces that
                # they have started, so the claim is repeated after one interval of the rate.
                capacity.retry_by(gate.next_start_at(now_us) or now_us + budget.per_us // budget.starts)


class KeyTask(NamedTuple):
    candidate: Candidate
    key: str
    group: Group


def _read_first_tasks(tx: Tx, queue_id: str, wanted: Sequence[tuple[Backlog, int]]) -> Read[list[KeyTask]]:
    # `_single_query` is cheaper, but joins the backlog's row. A backlog that this transaction creates has no row yet.
    single: list[int] = []
    several: list[tuple[Backlog, int]] = []
    for backlog, count in wanted:
        if count == 1 and backlog.backlog_ref is not None:
            single.append(backlog.backlog_ref)
        else:
            several.append((backlog, count))
    queries = []
    if single:
        queries.append(_single_query(tx, single))
    if several:
        queries.append(_several_query(tx, queue_id, several))
    if not queries:
        return []
    results = yield queries
    return [
        KeyTask(Candidate(tier, dispatch_at, available_at, task_id, queue_id), key, Group(lane, handler_ref, tier))
        for rows in results
        for tier, dispatch_at, available_at, task_id, key, lane, handler_ref in rows
    ]


def _single_query(tx: Tx, backlog_refs: Sequence[int]) -> Query:
    """Selects one task of each backlog with a join, which is cheaper to plan than a UNION."""
    first_task = (
        f"SELECT f.task_id FROM orbit_task f{tx.dialect.force_index('task_of_fairness_key')}"
        " WHERE f.queue_id = b.queue_id AND f.state = 'READY' AND f.fairness_key = b.fairness_key AND f.lane = b.lane"
        " AND f.handler_ref = b.handler_ref AND f.tier = b.tier"
        " ORDER BY f.dispatch_at, f.available_at, f.task_id LIMIT 1"
    )
    by_id = tx.dialect.force_primary_key()
    sql = (
        f"SELECT {_COLUMNS} FROM orbit_key_backlog b{by_id} JOIN orbit_task t{by_id} ON t.task_id = ({first_task})"
        f" WHERE b.backlog_ref IN ({dialect.placeholders(backlog_refs)})"
    )
    return sql, backlog_refs


def _several_query(tx: Tx, queue_id: str, wanted: Sequence[tuple[Backlog, int]]) -> Query:
    select = (
        f"SELECT {_COLUMNS} FROM orbit_task t{tx.dialect.force_index('task_of_fairness_key')}"
        " WHERE queue_id = {queue_id} AND state = 'READY' AND fairness_key = {key} AND lane = {lane} AND handler_ref ="
        " {handler_ref} AND tier = {tier} ORDER BY dispatch_at, available_at, task_id LIMIT {count}"
    )
    rows = [(queue_id, backlog.key, *backlog.group, count) for backlog, count in wanted]
    return tx.dialect.for_each(select, ("queue_id", "key", *Group._fields, "count"), rows)
