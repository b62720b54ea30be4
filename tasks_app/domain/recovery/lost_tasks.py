"""Submits the tasks that a restore has lost: those in a project's outbox, and the scheduled runs that were due.

The outbox is never written to. An entry that was sent has its task's ID, and the task gets that ID again. A *pending*
entry has no ID, but may have been sent too: the outbox may come from the same backup, or its relay may have stopped
before it recorded the receipt. So its task is recovered as well, and the relay later finds it by its idempotency key.
An entry's `position` is its place in the outbox, which shows the latest call of a debounce group.

Calls with the same unique key share one task: the first call *creates* it, and the others *join* it. The task's ID ends
with a *suffix* derived from the creator's idempotency key.

A scheduled run that was due in the lost period may have run. Left to a server, it would count as missed, and could be
repeated.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import batched, groupby, takewhile
from operator import attrgetter
from typing import Final, NamedTuple

from django.conf import settings
from msgspec import structs

from tasks_app import ids
from tasks_app.contract.idempotency_keys import is_outbox_key
from tasks_app.contract.outbox.rows import Position
from tasks_app.contract.start_times import resolve_times
from tasks_app.databases import crash_points
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.core.submission.outbox_requests import read_request, submission_of
from tasks_app.domain.core.submission.submission import IfHeld, Submission, accept_some
from tasks_app.domain.merging.unique_keys import SUFFIX_DIGITS, new_task_id, suffix_of
from tasks_app.domain.plans import firing
from tasks_app.domain.plans.definitions import PlanDefinition, stored_definition
from tasks_app.domain.plans.schedule import BadSchedule, due
from tasks_app.domain.recovery.period import ACTOR, Fate, LostPeriod, fate_if_due
from tasks_app.domain.retention import cutoff_of, succeeded_tasks
from tasks_app.domain.tenants.applications import queues_by_name
from tasks_app.domain.tenants.credentials import Principal, operator_of
from tasks_app.errors import InvalidArgument, OrbitError, Unavailable
from tasks_app.instants import US_PER_MS, from_datetime
from tasks_app.models import IdempotencyRecord, Operation, Plan, PlanVersion, Task
from tasks_app.rules.submission_request import SubmitRequest

BATCH_ENTRIES: Final = 100


class Entry(NamedTuple):
    namespace_id: str
    key: str
    request: str
    task_id: str  # empty while pending
    enqueued_at: int
    from_acceptance: bool = False  # whether its delay and deadline count from acceptance
    has_task: bool = False  # The call joined a task that Orbit still has, so only its receipt is lost.
    position: Position | None = None

    @property
    def submitted_at(self) -> int:
        """When Orbit accepted it, or for a pending entry, the earliest time at which it may have."""
        return ids.time_of(self.task_id) if self.task_id else self.enqueued_at

    @property
    def created_unique_task(self) -> bool:
        """Whether its task's ID has the suffix of this entry's key, so that this call created the task."""
        return self.task_id.endswith(suffix_of(self.key))


def missing(entries: Iterable[Entry]) -> Iterator[Entry]:
    """The entries of which Orbit has no record, except those whose records retention may have deleted."""
    kept_from = cutoff_of(settings.ORBIT.retain_receipts_days)
    recent = (entry for entry in entries if not entry.task_id or entry.submitted_at > kept_from)
    for namespace_id, batch in _batches(recent):
        records = IdempotencyRecord.objects.filter(
            namespace_id=namespace_id,
            operation=Operation.TASK_SUBMIT,
            idempotency_key__in=[entry.key for entry in batch],
        )
        recorded_keys = set(records.values_list("idempotency_key", flat=True))
        unrecorded = [entry for entry in batch if entry.key not in recorded_keys]
        if unrecorded:
            yield from _lost_among(namespace_id, unrecorded)


def _lost_among(namespace_id: str, unrecorded: Sequence[Entry]) -> Iterator[Entry]:
    """Yields those of the entries without an idempotency record whose task, or only whose receipt, is lost."""
    tasks = with_ids(Task, [entry.task_id for entry in unrecorded]).values_list("pk", "namespace_id", "unique_key")
    # For each task that still exists: whether other calls can join it.
    can_be_joined = {pk: owner == namespace_id and unique_key is not None for pk, owner, unique_key in tasks}
    deleted_until = succeeded_tasks.deleted_until()
    for entry in unrecorded:
        task_exists = entry.task_id in can_be_joined
        if not task_exists:
            # Retention, and not the restore, may have deleted a succeeded task and the record of its generated key.
            may_be_pruned = entry.task_id and entry.task_id <= deleted_until and is_outbox_key(entry.key)
            if not may_be_pruned:
                yield entry
        elif can_be_joined[entry.task_id] and not entry.created_unique_task:
            yield entry._replace(has_task=True)


def recover(period: LostPeriod, entries: Sequence[Entry], *, dry_run: bool) -> tuple[Counter[Fate], list[str]]:
    """Returns the fates of the tasks, and a line for each entry that Orbit refuses."""
    fates: Counter[Fate] = Counter()
    failures = []
    # Calls with one unique key can share a task, which must be counted once, and not at all if it was not lost.
    counted_ids = {entry.task_id for entry in entries if entry.has_task}
    for namespace_id, batch in _batches(_parents_first(_creators_first(entries))):
        outcomes = _recover_batch(period, namespace_id, batch, dry_run=dry_run)
        task_ids = {entry.key: entry.task_id for entry in batch}
        for key, outcome in outcomes.items():
            if isinstance(outcome, Unavailable):
                raise outcome
            if isinstance(outcome, OrbitError):
                failures.append(f"outbox entry {key!r}: {outcome.message}")
                continue
            task_id = task_ids[key]
            is_pending = not task_id
            if is_pending or task_id not in counted_ids:
                counted_ids.add(task_id)
                fates[outcome] += 1
    return fates, failures


def _recover_batch(
    period: LostPeriod, namespace_id: str, batch: Sequence[Entry], *, dry_run: bool
) -> dict[str, Fate | OrbitError]:
    principal, queue_ids, now_us = operator_of(namespace_id), queues_by_name(namespace_id), database_now_us()
    outcomes: dict[str, Fate | OrbitError] = {}
    submissions = []
    for entry in batch:
        try:
            fate = _fate(period, entry)
            if _can_be_left_to_relay(entry, fate):
                continue
            outcomes[entry.key] = fate
            if not dry_run:
                original = submission_of(principal, queue_ids, entry.key, entry.request)
                submissions.append(_resubmission(original, entry, fate, period, now_us))
        except OrbitError as error:
            outcomes[entry.key] = error
    outcomes.update(_submit(principal, submissions))
    return outcomes


def _can_be_left_to_relay(entry: Entry, fate: Fate) -> bool:
    """Whether the entry is pending and its task cannot have run, so that the relay can send it as usual.

    An entry of a sequence cannot wait, because later entries that are recovered here would get ahead of it.
    """
    return fate is Fate.NOT_DUE and not entry.task_id and _parse_without_queue(entry).sequence_key is None


def _creators_first(entries: Sequence[Entry]) -> list[Entry]:
    """Orders first the entries that created a unique task, because a shared task gets the first call's content.

    The outbox's order does not show which call that was, because relays do not keep that order.
    """
    by_suffix: defaultdict[str, list[Entry]] = defaultdict(list)
    for entry in entries:
        by_suffix[entry.task_id[-SUFFIX_DIGITS:]].append(entry)
    with_task_ids = []
    for entry in entries:
        if entry.task_id:
            with_task_ids.append(entry)
        else:
            with_task_ids.append(_with_id_of_created_task(entry, by_suffix[suffix_of(entry.key)]))
    ids_with_creator = {entry.task_id for entry in with_task_ids if entry.created_unique_task}

    def has_joined(entry: Entry) -> bool:
        return entry.task_id in ids_with_creator and not entry.created_unique_task

    return sorted(with_task_ids, key=has_joined)


def _parents_first(entries: Sequence[Entry]) -> list[Entry]:
    """Moves each parent before its first child, because the parent may be in a later outbox.

    The earlier entries of the parent's sequence move with it, so that the sequence keeps its order.
    """
    relations = [_relations_of(entry) for entry in entries]
    position_by_task: dict[tuple[str, str | None], int] = {}
    sequences: defaultdict[tuple[str, str], list[int]] = defaultdict(list)
    for position, (entry, (_, sequence_key)) in enumerate(zip(entries, relations, strict=True)):
        position_by_task.setdefault((entry.namespace_id, entry.task_id), position)
        if sequence_key is not None:
            sequences[entry.namespace_id, sequence_key].append(position)
    ordered: list[Entry] = []
    seen: set[int] = set()

    def add(position: int) -> None:
        if position in seen:
            return
        seen.add(position)
        entry, (parent_id, _) = entries[position], relations[position]
        parent = position_by_task.get((entry.namespace_id, parent_id))
        if parent is not None and parent not in seen:
            _, sequence_key = relations[parent]
            members = [parent] if sequence_key is None else sequences[entry.namespace_id, sequence_key]
            for member in members[: members.index(parent) + 1]:
                add(member)
        ordered.append(entry)

    for position in range(len(entries)):
        add(position)
    return ordered


def _relations_of(entry: Entry) -> tuple[str | None, str | None]:
    """Returns the ID of the entry's parent, and its sequence key."""
    try:
        request = _parse_without_queue(entry)
    except OrbitError:  # `recover` reports the entry.
        return None, None
    return request.parent_task_id, request.sequence_key


def _with_id_of_created_task(pending: Entry, candidates: Iterable[Entry]) -> Entry:
    """Returns the pending entry, with a task ID if the entry turns out to have created a unique task.

    A relay may have sent the creator without recording its receipt. The entries that joined the task still have its ID.
    The task IDs of `candidates` end with its suffix. That can be chance, so the unique keys must match too.
    """
    for joined in candidates:
        scope = _unique_scope(pending)
        if scope is not None and scope == _unique_scope(joined):
            return pending._replace(task_id=joined.task_id)
    return pending


def _unique_scope(entry: Entry) -> tuple[str, str, str] | None:
    try:
        request = _parse_without_queue(entry)
    except OrbitError:  # `recover` reports the entry.
        return None
    return None if request.unique_key is None else (entry.namespace_id, request.handler, request.unique_key)


def _parse_without_queue(entry: Entry) -> SubmitRequest:
    """Parses the entry's request with a dummy queue ID, because the queue may not exist yet."""
    return read_request(entry.request, queue_id_of=lambda name: ids.id_floor(0))


def _batches(entries: Iterable[Entry]) -> Iterator[tuple[str, Sequence[Entry]]]:
    for namespace_id, group in groupby(entries, key=attrgetter("namespace_id")):
        for batch in batched(group, BATCH_ENTRIES, strict=False):
            yield namespace_id, batch


def _fate(period: LostPeriod, entry: Entry) -> Fate:
    request = _parse_without_queue(entry)
    # A debounced call can be due at once, if its debounce group has reached the longest wait.
    due_at, _ = resolve_times(
        structs.replace(request, debounce=None), entry.submitted_at, enqueued_at=entry.enqueued_at
    )
    return fate_if_due(request.retry.mode) if due_at <= period.ended_at else Fate.NOT_DUE


def _resubmission(original: Submission, entry: Entry, fate: Fate, period: LostPeriod, now_us: int) -> Submission:
    """Returns the submission that restores the entry's task. It keeps the original digest, so that a repeat of the
    original request is a duplicate.

    An UNKNOWN task loses its debounce key. Otherwise a later call could replace it, although it may have run.
    """
    request = original.request
    if fate is Fate.UNKNOWN:
        request = structs.replace(request, debounce=None)
    if entry.from_acceptance and request.debounce is None:
        request = _with_original_times(request, entry, now_us)
    return replace(
        original,
        request=request,
        actor=ACTOR,
        enqueued_at=min(entry.enqueued_at, entry.submitted_at),
        from_acceptance=entry.from_acceptance,
        position=entry.position,
        recovered_id=entry.task_id or new_task_id(original, now_us),
        restored_at=0 if fate is Fate.NOT_DUE else period.token,
        # If another task has the unique key: a task that existed before takes the key back, and a pending call joins
        # the other task.
        if_held=IfHeld.TAKE_OVER if entry.task_id else IfHeld.JOIN,
    )


def _with_original_times(request: SubmitRequest, entry: Entry, now_us: int) -> SubmitRequest:
    """Returns the request with its delay and deadline counted from the first acceptance instead of now.

    A pending entry may never have been accepted, so its deadline still counts from now.
    """
    available_at, deadline_at = resolve_times(request, entry.submitted_at)
    if deadline_at is not None and entry.task_id:
        # Adding 1 makes up for rounding down, and leaves 1 ms if the deadline has already passed.
        request = structs.replace(request, expires_in_ms=max(0, deadline_at - now_us) // US_PER_MS + 1)
    return structs.replace(request, available_at=available_at, delay_ms=None)


def _submit(principal: Principal, submissions: Sequence[Submission]) -> dict[str, OrbitError]:
    refusals = {}
    while submissions:
        # A child begins a transaction, because its parent may be among the submissions before it.
        first, *others = submissions
        without_parents = takewhile(lambda other: other.request.parent_task_id is None, others)
        together = [_without_missing_parent(principal, first), *without_parents]
        outcomes = accept_some(principal, together)  # handles only as many as fit into one transaction
        crash_points.point("recovery.committed")
        for submission, outcome in zip(submissions, outcomes, strict=False):
            if isinstance(outcome, OrbitError):
                refusals[submission.key] = outcome
        submissions = submissions[len(outcomes) :]
    return refusals


def _without_missing_parent(principal: Principal, submission: Submission) -> Submission:
    """Drops a parent that the restore has lost, and that no outbox has.

    The child becomes sensitive, because nothing shows whether it had inherited that.
    """
    parent_id = submission.request.parent_task_id
    if parent_id is None or Task.objects.filter(pk=parent_id, namespace_id=principal.namespace_id).exists():
        return submission
    request = structs.replace(
        submission.request, parent_task_id=None, parent_fencing_token=None, undo=False, committed=False, sensitive=True
    )
    return replace(submission, request=request)


def recover_scheduled_runs(period: LostPeriod, *, dry_run: bool) -> tuple[Counter[Fate], list[str]]:
    """Returns the fates of the due runs, of which an overlap rule may skip some, and a line for each broken plan."""
    fates: Counter[Fate] = Counter()
    failures = []
    overdue = Plan.objects.filter(next_fire_at__lte=period.ended_at)
    for plan in overdue.order_by("pk"):
        try:
            definition = stored_definition(PlanVersion.objects.get(plan=plan, version=plan.active_version).definition)
            fates.update(_due_runs(plan, definition, period))
        except (InvalidArgument, BadSchedule) as error:
            failures.append(f"schedule {plan}: {error}")
            continue
        if not dry_run:
            firing.fire_after_restore(plan, definition, until=period.ended_at, restored_at=period.token)
    return fates, failures


def _due_runs(plan: Plan, definition: PlanDefinition, period: LostPeriod) -> list[Fate]:
    next_at = None if plan.next_fire_at is None else from_datetime(plan.next_fire_at)
    anchor = from_datetime(plan.activated_at)
    runs = 0
    while next_at is not None and next_at <= period.ended_at:
        found = due(definition.timing(), anchor=anchor, next_fire_at=next_at, now_us=period.ended_at)
        runs += len(found.fire)
        next_at = found.next_fire_at
    return [fate_if_due(definition.task.retry.mode)] * runs
