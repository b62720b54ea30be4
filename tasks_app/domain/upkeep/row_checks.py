"""Checks of `orbit_check` that read tasks, attempts, receipts, keys, sequences and events row by row.

`walk` runs a query in chunks of a table, and fills its first two `%s` with each chunk's range of IDs.

A *receipt* is an idempotency record here. A task's *place* is its row in its sequence, and `KEEPS_PLACE_SQL` tests
whether it should have one.
"""

from collections.abc import Iterator
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

from django.conf import settings

from tasks_app import ids
from tasks_app.databases.transactions import reading
from tasks_app.domain.core.records.rows import TASK_COLUMNS, from_columns
from tasks_app.domain.retention import cutoff_of, submissions_audited_from
from tasks_app.domain.sequences.sequences import IS_BEHIND_SQL, KEEPS_PLACE_SQL
from tasks_app.domain.upkeep.checks import Finding, register, sql_list, walk, walk_resource_keys
from tasks_app.instants import US_PER_MS
from tasks_app.states import EVENTS_WITHOUT_REVISION, AttemptState, EventType, Lane, TaskState

# The sequence `s` with the head `t` is outdated if it has no recheck scheduled, and one of these is true:
# - The head should have left the sequence.
# - The head still waits, although no task is before it.
# - The head has failed and the sequence is not halted, or the reverse.
_IS_OUTDATED: Final = (
    f"(s.recheck_at IS NULL AND (NOT {KEEPS_PLACE_SQL} OR {IS_BEHIND_SQL}"
    " OR (t.state = 'FAILED') <> (s.halted_at IS NOT NULL)))"
)
_WITH_HEAD: Final = "LEFT JOIN orbit_task t ON t.task_id = s.head_id"


class _TaskAttempt(NamedTuple):
    """Without an attempt, `attempt_id` and the columns after it are NULL."""

    task_id: str
    task_state: str
    starts: int
    task_token: int
    restored_at: int | None
    current_attempt_id: str | None
    attempt_id: str | None
    number: int
    token: int
    state: str


def attempts() -> Iterator[Finding]:
    rows = walk(
        "SELECT t.task_id, t.state, t.attempts, t.fencing_token, t.restored_at, t.attempt_id, a.attempt_id, a.number,"
        " a.fencing_token, a.state FROM orbit_task t LEFT JOIN orbit_attempt a ON a.task_id = t.task_id"
        " WHERE t.task_id > %s AND t.task_id <= %s ORDER BY t.task_id, a.number"
    )
    for task_id, task_rows in groupby(map(_TaskAttempt._make, rows), key=attrgetter("task_id")):
        yield from (Finding("attempts", f"task {task_id}", text) for text in _attempt_faults(list(task_rows)))


def _attempt_faults(rows: list[_TaskAttempt]) -> Iterator[str]:
    task = rows[0]
    attempt_rows = [row for row in rows if row.attempt_id is not None]
    numbers = [row.number for row in attempt_rows]
    if numbers != list(range(1, task.starts + 1)):
        yield f"was started {task.starts} times, but its attempt numbers are {numbers}"
    tokens = [row.token for row in attempt_rows]
    tokens_increase = tokens == sorted(set(tokens))
    if not tokens_increase or any(token > task.task_token for token in tokens):
        yield f"has the fencing token {task.task_token}, but its attempts have {tokens}"
    # A recovery raises the fencing token to its own timestamp, which exceeds every token issued before a restore.
    if task.task_token < (task.restored_at or 0):
        yield f"was marked by the recovery {task.restored_at}, but has the lower fencing token {task.task_token}"
    live = [row.attempt_id for row in attempt_rows if row.state == AttemptState.RUNNING]
    expected_live = [task.current_attempt_id] if task.task_state == TaskState.RUNNING else []
    if live != expected_live:
        yield f"is {task.task_state} with attempt {task.current_attempt_id}, but its live attempts are {live}"


def leases() -> Iterator[Finding]:
    """Checks that a lease ends by `stop_by`, the time limit plus a grace period.

    A task is exempt if it stays RUNNING for as long as its code runs, for example so that no task with the same key
    starts beside it. `TaskRow.keeps_place` tests that, and is a different test from `KEEPS_PLACE_SQL`.
    """
    rows = walk(
        f"SELECT {TASK_COLUMNS},"
        " (SELECT COUNT(*) FROM orbit_attempt a WHERE a.attempt_id = t.attempt_id AND a.task_id <> t.task_id)"
        f" FROM orbit_task t WHERE task_id > %s AND task_id <= %s AND state = '{TaskState.RUNNING.value}'"
    )
    for *columns, is_of_other_task in rows:
        task = from_columns(columns)
        subject, lease_until = f"task {task.task_id}", task.lease_until or 0
        if task.attempt_timeout_at is not None and lease_until > task.stop_by and not task.keeps_place:
            beyond = (lease_until - task.attempt_timeout_at) // US_PER_MS
            yield Finding("leases", subject, f"its lease ends {beyond} ms after its attempt time-out")
        if is_of_other_task:
            yield Finding("leases", subject, f"its attempt {task.attempt_id} belongs to another task")


def ownership() -> Iterator[Finding]:
    rows = walk(
        "SELECT t.task_id, n.application_id, t.application_id, q.namespace_id, t.namespace_id, q.application_id,"
        " t.application_id, h.namespace_id, t.namespace_id, k.namespace_id,"
        " CASE WHEN t.resource_ref IS NULL THEN NULL ELSE t.namespace_id END, t.replayed_as, r.replayed_from"
        " FROM orbit_task t LEFT JOIN orbit_namespace n ON n.namespace_id = t.namespace_id"
        " LEFT JOIN orbit_queue q ON q.queue_id = t.queue_id"
        " LEFT JOIN orbit_handler h ON h.handler_ref = t.handler_ref"
        " LEFT JOIN orbit_resource_key k ON k.resource_ref = t.resource_ref"
        " LEFT JOIN orbit_task r ON r.task_id = t.replayed_as"
        " WHERE t.task_id > %s AND t.task_id <= %s"
    )
    # The columns after the task's id are pairs: the actual owner, and the expected one.
    labels = ("application", "queue", "queue's application", "handler", "resource key")
    for task_id, *owners, replay_id, original_of_replay in rows:
        comparisons = zip(labels, owners[::2], owners[1::2], strict=True)
        if wrong := [what for what, actual, expected in comparisons if actual != expected]:
            yield Finding("ownership", f"task {task_id}", f"does not match its namespace in: {', '.join(wrong)}")
        # `original_of_replay` is NULL if retention has deleted the replay, which is no fault.
        if replay_id is not None and original_of_replay is not None and original_of_replay != task_id:
            yield Finding(
                "ownership",
                f"task {task_id}",
                f"was replayed as {replay_id}, but that task is a replay of {original_of_replay}",
            )


def debounce() -> Iterator[Finding]:
    """Checks that a task which a debounced call has replaced is canceled and never started.

    A task that was UNKNOWN is exempt if the newer task has *passed* it, that is, has run in spite of it. The newer
    task's `follows_id` then names the older one.
    """
    rows = walk(
        "SELECT t.task_id, t.state, t.attempts, t.superseded_by,"
        " CASE WHEN s.queue_id <> t.queue_id OR sh.handler <> h.handler THEN 1 ELSE 0 END,"
        " CASE WHEN s.task_id IS NULL OR s.follows_id = t.task_id THEN 1 ELSE 0 END"
        " FROM orbit_task t LEFT JOIN orbit_handler h ON h.handler_ref = t.handler_ref"
        " LEFT JOIN orbit_task s ON s.task_id = t.superseded_by"
        " LEFT JOIN orbit_handler sh ON sh.handler_ref = s.handler_ref"
        " WHERE t.task_id > %s AND t.task_id <= %s AND t.superseded_by IS NOT NULL"
    )
    for task_id, state, starts, successor, is_unrelated, may_have_passed in rows:
        name, replaced = f"task {task_id}", f"was replaced by {successor}"
        was_passed = may_have_passed and state in (TaskState.UNKNOWN, TaskState.CANCELED)
        if not was_passed and (state != TaskState.CANCELED or starts):
            yield Finding("debounce", name, f"{replaced}, but is {state} and was started {starts} times")
        if is_unrelated:
            yield Finding("debounce", name, f"{replaced}, which has another queue or handler")


def revisions() -> Iterator[Finding]:
    """Checks that a task has one event for each revision, unless retention may have deleted some."""
    oldest = cutoff_of(settings.ORBIT.retain_events_days)
    rows = walk(
        "SELECT t.task_id, t.revision, COUNT(e.event_id), COUNT(DISTINCT e.revision), MIN(e.revision),"
        " MAX(e.revision) FROM orbit_task t LEFT JOIN orbit_event e ON e.task_id = t.task_id"
        f" AND e.type NOT IN {sql_list(EVENTS_WITHOUT_REVISION)} WHERE t.task_id > %s AND t.task_id <= %s"
        " AND t.created_at >= %s GROUP BY t.task_id, t.revision",
        oldest,
        after=ids.id_floor(max(0, oldest)),
    )
    for task_id, revision, events, distinct, first, last in rows:
        if not (events == distinct == revision and first == 1 and last == revision):
            text = (
                f"is at revision {revision}, but has {events} events with {distinct} distinct revisions from "
                f"{first} to {last}"
            )
            yield Finding("revisions", f"task {task_id}", text)


def receipts() -> Iterator[Finding]:
    """Checks that each receipt's task exists with its event and audit entry, unless retention may have deleted them."""
    tasks_from = cutoff_of(settings.ORBIT.retain_tasks_days)
    events_from = cutoff_of(settings.ORBIT.retain_events_days)
    audit_from = submissions_audited_from()
    rows = walk(
        "SELECT r.idempotency_key, r.created_at, r.task_id, t.task_id,"
        " CASE WHEN t.namespace_id = r.namespace_id AND t.queue_id = r.queue_id THEN 1 ELSE 0 END,"
        f" EXISTS (SELECT 1 FROM orbit_event e WHERE e.task_id = r.task_id AND e.type = '{EventType.ACCEPTED.value}'),"
        " EXISTS (SELECT 1 FROM orbit_audit_entry a WHERE a.object_id = r.task_id),"
        " (SELECT MAX(deleted_until) FROM orbit_short_history)"
        " FROM orbit_idempotency_record r LEFT JOIN orbit_task t ON t.task_id = r.task_id"
        " WHERE r.record_id > %s AND r.record_id <= %s AND r.task_id IS NOT NULL",
        table="orbit_idempotency_record",
        key="record_id",
    )
    for key, created_at, task_id, stored_task_id, is_same_queue, has_event, has_entry, deleted_until in rows:
        if stored_task_id is None:
            # Retention can delete succeeded tasks early, and has done so up to the ID `deleted_until`.
            may_be_pruned = created_at <= tasks_from or task_id <= (deleted_until or "")
            missing = [] if may_be_pruned else ["its task"]
        else:
            missing = [] if is_same_queue else ["a task of its namespace and queue"]
            if not has_event and created_at > events_from:
                missing.append("the event ACCEPTED")
            if not has_entry and created_at > audit_from:
                missing.append("the audit entry")
        if missing:
            yield Finding("receipts", f"task {task_id}", f"its receipt (key {key}) lacks {', '.join(missing)}")


def lanes() -> Iterator[Finding]:
    """Checks that only the first waiting tasks of a resource key are claimable, one for each free permit.

    The others are *blocked*, in the lane HELD. The column `k.held`, in contrast, counts the permits in use. A claimable
    task without a permit is only a note, not a fault, because the claim blocks it when it locks the key.
    """
    groups = walk_resource_keys(
        "SELECT k.resource_ref, t.queue_id, t.handler_ref, n.resource_limit - k.held, k.recheck_at,"
        f" SUM(CASE WHEN t.lane = {Lane.KEYED.value} THEN 1 ELSE 0 END),"
        f" SUM(CASE WHEN t.lane = {Lane.HELD.value} THEN 1 ELSE 0 END),"
        f" COUNT(CASE WHEN t.lane = {Lane.KEYED.value} THEN t.fairness_key END)"
        " FROM orbit_resource_key k JOIN orbit_namespace n ON n.namespace_id = k.namespace_id"
        " JOIN orbit_task t ON t.resource_ref = k.resource_ref AND t.state = 'READY'"
        f" AND t.lane IN ({Lane.KEYED.value}, {Lane.HELD.value})"
        " WHERE k.resource_ref > %s AND k.resource_ref <= %s"
        " GROUP BY k.resource_ref, n.resource_limit, k.held, k.recheck_at, t.queue_id, t.handler_ref"
    )
    for ref, queue_id, handler_ref, permits, recheck_at, claimable, blocked, claimable_with_fairness_key in groups:
        free = max(0, permits)  # The limit may have been lowered below the number of holders.
        name = f"resource key {ref}, queue {queue_id}, handler {handler_ref}"
        if blocked and claimable < free and recheck_at is None:
            text = f"{free} permits are free and {blocked} tasks wait, but only {claimable} can be claimed"
            yield Finding("lanes", name, text)
        if claimable_with_fairness_key:
            # A fairness key's limits can keep its task from starting. Later tasks are then made claimable as well, so
            # neither the number nor the order of the claimable tasks can be checked.
            continue
        if claimable > free:
            yield Finding(
                "lanes", name, f"{claimable} tasks are claimable, but only {free} permits are free", is_note=True
            )
        if claimable and blocked and recheck_at is None:
            fault = _order_fault(ref, queue_id, handler_ref)
            if fault is not None:
                yield Finding("lanes", name, fault)


class _Waiter(NamedTuple):
    lane: int
    tier: int
    dispatch_at: int
    available_at: int
    task_id: str
    recheck_at: int | None

    @property
    def claim_order(self) -> tuple[int, int, int, str]:
        return self.tier, self.dispatch_at, self.available_at, self.task_id


def _order_fault(ref: int, queue_id: str, handler_ref: int) -> str | None:
    """Describes a blocked task that should be claimed before a claimable one, if there is one.

    One statement reads the last claimable task and the first blocked one, so that both are from one snapshot.
    """
    select = (
        "SELECT t.lane, t.tier, t.dispatch_at, t.available_at, t.task_id, k.recheck_at FROM orbit_task t"
        " JOIN orbit_resource_key k ON k.resource_ref = t.resource_ref WHERE t.resource_ref = %s AND t.state = 'READY'"
        " AND t.lane = {lane} AND t.queue_id = %s AND t.handler_ref = %s"
        " ORDER BY t.tier {way}, t.dispatch_at {way}, t.available_at {way}, t.task_id {way} LIMIT 1"
    )
    selects = [select.format(lane=Lane.KEYED.value, way="DESC"), select.format(lane=Lane.HELD.value, way="ASC")]
    with reading() as tx:
        rows = tx.rows(tx.dialect.union_all(selects), [ref, queue_id, handler_ref] * 2)
    if len(rows) < 2:
        return None
    last_claimable, first_blocked = sorted(map(_Waiter._make, rows), key=attrgetter("lane"))  # KEYED sorts before HELD.
    if first_blocked.claim_order < last_claimable.claim_order and first_blocked.recheck_at is None:
        return (
            f"task {first_blocked.task_id} is held although it comes before task {last_claimable.task_id}, which is not"
        )
    return None


def feed() -> Iterator[Finding]:
    """Checks that no event lies beyond the feed's last position (`orbit_event_head`)."""
    with reading() as tx:
        rows = tx.rows(
            "SELECT n.namespace_id, h.position, (SELECT MAX(e.position) FROM orbit_event e"
            " WHERE e.namespace_id = n.namespace_id) FROM orbit_namespace n"
            " LEFT JOIN orbit_event_head h ON h.namespace_id = n.namespace_id ORDER BY n.namespace_id"
        )
    for namespace_id, head, last in rows:
        if head is None:
            yield Finding("feed", f"namespace {namespace_id}", "has no head row for its event feed")
        elif last is not None and last > head:
            yield Finding(
                "feed",
                f"namespace {namespace_id}",
                f"its feed head is at position {head}, but an event has position {last}",
            )


def register_checks() -> None:
    for check in (attempts, leases, ownership, debounce, revisions, receipts, lanes, feed):
        register(check.__name__, check)
    register("sequences", check_sequences)


def check_sequences() -> Iterator[Finding]:
    yield from _check_tasks()
    yield from _check_heads()


def _check_tasks() -> Iterator[Finding]:
    tasks = walk(
        f"SELECT t.task_id, t.state, {KEEPS_PLACE_SQL}, s.head_id,"
        f" {IS_BEHIND_SQL} OR t.state = 'FAILED', s.recheck_at FROM orbit_task t"
        " LEFT JOIN orbit_sequence_place p ON p.task_id = t.task_id"
        " LEFT JOIN orbit_sequence s ON s.sequence_id = p.sequence_id"
        " WHERE t.task_id > %s AND t.task_id <= %s AND t.sequence_key IS NOT NULL"
    )
    # `cannot_start` is true if the task waits for an earlier one or has failed. All but the head must be like that.
    for task_id, state, needs_place, head_id, cannot_start, recheck_at in tasks:
        if task_id == head_id and recheck_at is not None:
            # A head can keep its place after it has ended, while its code still runs. The recheck will remove it.
            continue
        has_place = head_id is not None
        if bool(needs_place) != has_place:
            text = f"is {state}, but has {'no' if needs_place else 'a'} place in its sequence"
            yield Finding("sequences", f"task {task_id}", text)
        elif has_place and task_id != head_id and not cannot_start:
            yield Finding("sequences", f"task {task_id}", f"is {state}, and does not wait for the head {head_id}")


def _check_heads() -> Iterator[Finding]:
    heads = walk(
        f"SELECT s.sequence_key, s.head_id, t.state, {_IS_OUTDATED}, (SELECT p.task_id FROM orbit_sequence_place p"
        f" WHERE p.sequence_id = s.sequence_id ORDER BY p.position LIMIT 1) FROM orbit_sequence s {_WITH_HEAD}"
        " WHERE s.sequence_id > %s AND s.sequence_id <= %s",
        table="orbit_sequence",
        key="sequence_id",
    )
    for key, head_id, state, is_outdated, first_id in heads:
        if head_id != first_id:
            yield Finding("sequences", f"sequence {key}", f"has the head {head_id}, but its first task is {first_id}")
        elif is_outdated:
            yield Finding("sequences", f"sequence {key}", f"is stuck at {head_id}, which is {state or 'deleted'}")
