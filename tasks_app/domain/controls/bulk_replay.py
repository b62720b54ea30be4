"""Replays the oldest tasks that match a filter, for the HTTP API.

The selection is *frozen*: stored with the idempotency key, so that a repeated request covers the same tasks.
"""

import hashlib
import json
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Final, NamedTuple

from tasks_app import errors, ids
from tasks_app.contract.limits import decode_tags
from tasks_app.databases import crash_points
from tasks_app.databases.index_hints import using_index, with_ids
from tasks_app.databases.transactions import (
    CommitOutcomeUnknown,
    Tx,
    run_insert_transaction,
    run_transaction,
)
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.controls import bulk_actions
from tasks_app.domain.controls.bulk_actions import Replay
from tasks_app.domain.controls.replays import digest_of
from tasks_app.domain.core.records.tags import with_tag
from tasks_app.domain.core.submission import duplicates
from tasks_app.domain.core.submission.submission import NOT_ATTEMPTED, ItemResult, Receipt
from tasks_app.domain.queries.tree_links import children_first, in_batches
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal, authorize
from tasks_app.errors import OrbitError
from tasks_app.limits import (
    REPLAY_LIMIT_MAX,
    REPLAY_LIMIT_MIN,
)
from tasks_app.models import Handler, IdempotencyRecord, Operation, Task
from tasks_app.observability import telemetry
from tasks_app.rules.submission_request import priority_range
from tasks_app.states import REPLAYABLE, Action, TaskState

_REPLAY_MANY_DIGEST_PREFIX: Final = b"orbit replay many 1\n"
# How many tasks have their descendants read at once. One task can have thousands, and may fill the selection alone.
_FAMILIES_PER_READ: Final = 25


@dataclass(frozen=True, slots=True)
class ReplayCriteria:
    """`priority` is that of the replays. If it is None, each task keeps its own."""

    queue_id: str
    states: frozenset[TaskState] = frozenset({TaskState.FAILED})
    handler: str | None = None
    limit: int = REPLAY_LIMIT_MAX
    priority: int | None = None
    tag: str | None = None
    skip_changed_calls: bool = False


class ReplayedItem(NamedTuple):
    source_task_id: str
    result: ItemResult


def replay_many(
    principal: Principal, criteria: ReplayCriteria, *, key: str, is_over: Callable[[], bool], actor: Actor | None = None
) -> list[ReplayedItem]:
    """Replays the matching tasks, and returns a result for each.

    A repeated key returns the same receipts, and retries the tasks that were rejected or not reached. Errors are raised
    only before the first replay.
    """
    sources = _frozen_selection(principal, criteria, key, actor or principal.actor)
    # Callers' keys cannot contain a space, so a replay's key never collides with one of them.
    key_prefix = f"{hashlib.sha256(key.encode()).hexdigest()} "
    verb = Replay(actor, None, key_prefix, criteria.priority, Operation.TASKS_REPLAY, criteria.skip_changed_calls)
    # `run` always tries one task, so it gets none if the time is over already. The selection's revisions are None,
    # because the caller has seen none that could be checked.
    report = bulk_actions.run(principal, verb, {} if is_over() else dict.fromkeys(sources), is_over=is_over)
    results = dict.fromkeys(sources, NOT_ATTEMPTED)
    for source_id, result in report.results.items():
        assert isinstance(result, Receipt | OrbitError)
        results[source_id] = ItemResult.of(result)
    failure = report.failure
    if failure is not None:
        if not isinstance(failure, OrbitError):
            telemetry.batch_item_failed(failure, is_outage=report.is_outage)
            failure = errors.Unavailable()
        results |= dict.fromkeys(report.last_tried, ItemResult.of(failure))
    return [ReplayedItem(*item) for item in results.items()]


def _frozen_selection(principal: Principal, criteria: ReplayCriteria, key: str, actor: Actor) -> list[str]:
    """Returns the selection that is stored with `key`. The first request makes and stores it."""
    namespace_id = principal.namespace_id
    operation = Operation.TASKS_REPLAY.value
    states = sorted(criteria.states)
    identity = {"namespace_id": namespace_id, "operation": operation, "idempotency_key": key}
    content = {**asdict(criteria), "states": states}
    if criteria.tag is None:
        del content["tag"]  # Digests from before tags existed lack this member, and must still match.
    if not criteria.skip_changed_calls:
        del content["skip_changed_calls"]
    digest = digest_of(_REPLAY_MANY_DIGEST_PREFIX, content)

    def run(tx: Tx) -> list[str]:
        caller = authorize(tx, principal, Action.TASKS_REPLAY)
        duplicates.lock_key(tx, namespace_id, Operation.TASKS_REPLAY, key)
        record = IdempotencyRecord.objects.select_for_update().filter(**identity).first()
        if record is not None and bytes(record.digest) == digest:
            caller.require_queue(criteria.queue_id)
            return list(json.loads(record.selection or ""))
        _require_valid(caller, criteria)
        if record is not None:
            raise errors.IdempotencyConflict.about("idempotency_key", "was already used with different content")
        selection = _with_children(tx, _select(caller, criteria), criteria)
        stored = {"digest": digest, "selection": json.dumps(selection), "created_at": tx.now_us}
        IdempotencyRecord.objects.create(record_id=ids.new_id(tx.now_us), **identity, **stored)
        data = {"selected": len(selection), "states": states, "handler": criteria.handler, "limit": criteria.limit}
        if criteria.tag is not None:
            data["tag"] = criteria.tag
        if criteria.skip_changed_calls:
            data["changed_calls_skipped"] = True
        audit.write(tx, actor, operation, "queue", criteria.queue_id, namespace_id=namespace_id, data=data)
        crash_points.point("replay_many.before_commit")
        return selection

    try:
        selection = run_insert_transaction(
            run, unique="idempotency_key_unique", on_unknown=lambda: run_transaction(run)
        )
    except CommitOutcomeUnknown as error:
        raise errors.Unavailable() from error
    crash_points.point("replay_many.frozen")
    return selection


def _require_valid(principal: Principal, criteria: ReplayCriteria) -> None:
    errors.require_range("limit", criteria.limit, REPLAY_LIMIT_MIN, REPLAY_LIMIT_MAX)
    if not criteria.states or not criteria.states <= REPLAYABLE:
        allowed = sorted(state.value for state in REPLAYABLE)
        raise errors.InvalidArgument.field("states", "must contain only CANCELED, EXPIRED and FAILED", allowed=allowed)
    errors.require_range("priority", criteria.priority, *priority_range(principal.policy))
    queues.get(principal, criteria.queue_id)


def _select(principal: Principal, criteria: ReplayCriteria) -> list[str]:
    tasks = Task.objects.filter(Replay.ELIGIBLE, namespace_id=principal.namespace_id, queue_id=criteria.queue_id)
    if criteria.states == {TaskState.FAILED}:  # These are the dead letters, which have an index in this order.
        tasks = using_index(tasks.filter(attention="DEAD"), "task_needing_attention")
    else:
        tasks = tasks.filter(state__in=sorted(criteria.states))
    if criteria.handler is not None:
        handlers = Handler.objects.filter(namespace_id=principal.namespace_id, handler=criteria.handler)
        tasks = tasks.filter(handler__in=list(handlers))
    tasks = tasks.filter(with_tag(principal.namespace_id, criteria.tag, criteria.states))
    return list(tasks.order_by("task_id").values_list("task_id", flat=True)[: criteria.limit])


def _with_children(tx: Tx, oldest: list[str], criteria: ReplayCriteria) -> list[str]:
    """Adds the matching descendants, each before its parent, because a replayed parent reads its children's outcomes.

    If the limit is reached within a family, the parent is left out.
    """
    selection: dict[str, None] = {}
    for parents in in_batches(oldest, _FAMILIES_PER_READ):
        for batch in in_batches(children_first(tx, parents)):
            matching = {*oldest, *_matching(set(batch).difference(oldest), criteria)}
            selection |= dict.fromkeys(task_id for task_id in batch if task_id in matching)
            if len(selection) >= criteria.limit:
                return list(selection)[: criteria.limit]
    return list(selection)


def _matching(task_ids: set[str], criteria: ReplayCriteria) -> list[str]:
    """Returns the tasks that meet the criteria.

    The queue and the state are compared in Python, so that the database cannot prefer their index to the primary key.
    """
    open_tasks = with_ids(Task, task_ids).filter(Replay.ELIGIBLE)
    rows = open_tasks.values_list("task_id", "queue_id", "state", "handler__handler", "tags")
    return [
        task_id
        for task_id, queue_id, state, handler, tags in rows
        if queue_id == criteria.queue_id
        and TaskState(state) in criteria.states
        and criteria.handler in (None, handler)
        and criteria.tag in (None, *decode_tags(tags))
    ]
