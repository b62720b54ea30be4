"""Applies a bulk cancel to the tasks that were enqueued before it, but reach Orbit after it.

Orbit cannot search a project's outbox, so it stores the filter as a *standing cancel*, and relays say when each task
was enqueued. A matching task is accepted and canceled in one transaction, so that it has a result and its idempotency
key is taken.

A cancel spares the follow-up tasks that it has caused. Such a task inherits the tags of the canceled one, and often
shares its queue, so it matches the same filter.
"""

import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Final, NamedTuple, Self

from django.db.models import Q

from tasks_app import ids, models
from tasks_app.contract.idempotency_keys import cause_in
from tasks_app.databases.dialect import Query
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, database_now_us, run_idempotent_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.references import idempotency_keys
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.queries import reads
from tasks_app.domain.queries.reads import TaskView
from tasks_app.domain.queries.tree_links import in_batches
from tasks_app.instants import US_PER_SECOND, to_datetime
from tasks_app.models import ActorKind, Task
from tasks_app.states import EventType, TaskState

TRANSIT_US_MAX: Final = US_PER_SECOND  # the longest time that a relay's request is assumed to travel
_CLOCK_READ_EVERY_US: Final = 10 * US_PER_SECOND

_WAS_CANCELED = Q(state=TaskState.CANCELED) | Q(cancel_requested_at__isnull=False)


class Criteria(NamedTuple):
    """None matches everything. The field names are part of the stored form."""

    queue_ids: Sequence[str] | None = None
    states: Sequence[str] | None = None
    handler: str | None = None
    handler_label: str | None = None  # "handler" or "handler@version"
    priorities: Sequence[int] | None = None
    resource_key: str | None = None
    fairness_key: str | None = None
    enqueued_from: int | None = None
    tag: str | None = None

    def matches(self, task: TaskView) -> bool:
        """Leaves `states` and `enqueued_from` to `StandingCancel.covers`."""
        return (
            (self.queue_ids is None or task.queue_id in self.queue_ids)
            and self.handler in (None, task.handler)
            and self.handler_label in (None, task.handler, f"{task.handler}@{task.handler_version}")
            and (self.priorities is None or task.priority in self.priorities)
            and self.resource_key in (None, task.resource_key)
            and self.fairness_key in (None, task.fairness_key)
            and self.tag in (None, *task.tags)
        )

    def encode(self) -> str:
        return json.dumps(self._asdict())

    @classmethod
    def decode(cls, text: str) -> Self:
        return cls(**json.loads(text))


class StandingCancel(NamedTuple):
    enqueued_before: int
    criteria: Criteria
    actor: Actor
    reason: str | None

    @classmethod
    def from_row(cls, enqueued_before: int, criteria: str, actor_kind: str, actor: str, reason: str | None) -> Self:
        return cls(enqueued_before, Criteria.decode(criteria), Actor(ActorKind(actor_kind), actor), reason)

    def covers(self, task: TaskView, enqueued_at: int) -> bool:
        criteria = self.criteria
        is_in_period = (criteria.enqueued_from or 0) <= enqueued_at < self.enqueued_before
        has_wanted_state = criteria.states is None or task.state in criteria.states
        return is_in_period and has_wanted_state and criteria.matches(task)

    def apply(self, ledger: Ledger, new_task: TaskRow) -> None:
        data = {"reason": self.reason} if self.reason else None
        ledger.move(new_task, TaskState.CANCELED, event=EventType.CANCELED, data=data)
        # The audit entry has the revision before the change, and `move` has already raised it.
        ledger.write_audit(self.actor, "task.cancel", new_task, revision=new_task.revision - 1, reason=self.reason)


def store(namespace_ids: Sequence[str], cancel: StandingCancel) -> None:
    """Stores the cancel in each namespace. A duplicate does no harm. The caller must have checked permissions."""

    def run(tx: Tx) -> None:
        models.StandingCancel.objects.bulk_create(
            models.StandingCancel(
                cancel_id=ids.new_id(tx.now_us),
                namespace_id=namespace_id,
                enqueued_before=to_datetime(cancel.enqueued_before),
                criteria=cancel.criteria.encode(),
                actor_kind=cancel.actor.kind,
                actor=cancel.actor.name,
                reason=cancel.reason,
            )
            for namespace_id in namespace_ids
        )

    run_idempotent_transaction(run)


class StandingCancels:
    """The standing cancels that may cover the submissions of one transaction."""

    def __init__(self, namespace_id: str, first_enqueued_at: int | None) -> None:
        """`first_enqueued_at` is None if no submission comes from an outbox."""
        self._namespace_id = namespace_id
        self._first_enqueued_at = first_enqueued_at
        self._cancels: list[StandingCancel] = []

    def exists_sql(self) -> Query:
        """Returns a condition to add to another query. `load` is needed only if it is true."""
        if self._first_enqueued_at is None:
            return "FALSE", ()
        sql, params = self._query()
        return f"EXISTS ({sql})", params

    def load(self, tx: Tx) -> None:
        self._cancels = [StandingCancel.from_row(*row) for row in tx.rows(*self._query())]

    def covering(self, task: TaskView, key: str, enqueued_at: int | None, *, has_delay: bool) -> StandingCancel | None:
        if enqueued_at is None:
            return None
        if has_delay:  # A filter on the state SCHEDULED covers it, even if its delay passed in the outbox.
            task = replace(task, state=TaskState.SCHEDULED)
        for cancel in self._cancels:
            if not cancel.covers(task, enqueued_at):
                continue
            if not _keys_caused_by_cancel([self._namespace_id], cancel.criteria, {task.task_id: key}):
                return cancel
        return None

    def _query(self) -> Query:
        return (
            "SELECT enqueued_before, criteria, actor_kind, actor, reason FROM orbit_standing_cancel"
            " WHERE namespace_id = %s AND enqueued_before > %s ORDER BY enqueued_before",
            [self._namespace_id, self._first_enqueued_at],
        )


def clock_correction(sent_at: int) -> int:
    """Returns what to add to a relay's times to get the database's, given when it sent its request.

    A small difference is assumed to be the request's time in transit.
    """
    monotonic_us = time.monotonic_ns() // 1000
    # The estimate usually saves reading the database's clock.
    estimated_now = monotonic_us + _clock_offset_us(monotonic_us // _CLOCK_READ_EVERY_US)
    if abs(estimated_now - sent_at) <= TRANSIT_US_MAX:
        return 0
    difference = database_now_us() - sent_at
    return difference if abs(difference) > TRANSIT_US_MAX else 0


@lru_cache(maxsize=1)
def _clock_offset_us(_period: int) -> int:
    """Returns how far the database's clock is ahead of the monotonic one. `_period` only makes the cache expire."""
    return database_now_us() - time.monotonic_ns() // 1000


def caused_by_cancel(namespace_ids: Sequence[str], criteria: Criteria, task_ids: Sequence[str]) -> set[str]:
    """Returns those of the tasks that follow up a canceled task that matches `criteria`.

    A follow-up task's idempotency key names its cause. A child is judged by its parent's key.
    """
    caused: set[str] = set()
    for batch in in_batches(task_ids):
        parents = with_ids(Task, batch).values_list("task_id", "parent_task_id")
        key_owners = {task_id: parent_id or task_id for task_id, parent_id in parents}
        # A reference is derived from an idempotency key, so only tasks with a reference need their key looked up.
        submitted = with_ids(Task, key_owners.values()).filter(reference__isnull=False)
        keys_by_owner = idempotency_keys(list(submitted.values_list("task_id", flat=True)))
        keys = {task_id: keys_by_owner.get(owner_id, "") for task_id, owner_id in key_owners.items()}
        caused |= _keys_caused_by_cancel(namespace_ids, criteria, keys)
    return caused


def _keys_caused_by_cancel(namespace_ids: Sequence[str], criteria: Criteria, keys: Mapping[str, str]) -> set[str]:
    """Like `caused_by_cancel`, but `keys` maps each task's ID to its idempotency key. Returns task IDs."""
    causes = {task_id: cause_in(key) for task_id, key in keys.items()}
    canceled = with_ids(Task, set(causes.values()) - {None}).filter(_WAS_CANCELED, namespace_id__in=namespace_ids)
    views = reads.summaries(list(canceled.values_list("task_id", flat=True)))
    matching = {view.task_id for view in views if criteria.matches(view)}
    return {task_id for task_id, cause_id in causes.items() if cause_id in matching}
