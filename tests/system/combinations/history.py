"""Records what has happened to each call and task, under names that are the same in every run of a plan.

`c7` is the call of step 7, and its task. `c7.1` is a child, `c7'` a replay, `c7+` a call between its steps, and
`failed(c7)` an `on_failure` task.
"""

import json
import math
from collections import Counter, namedtuple
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from django.db import connections, router
from django.utils import timezone

from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox.entries import reference_of
from tasks_app.models import Task
from tests.system.combinations.options import debounce_key_of_children
from tests.system.combinations.tenants import stored_name

ENDED = {"SUCCEEDED", "FAILED", "CANCELED", "EXPIRED"}
NOT_STARTED = {"SCHEDULED", "READY", "RESERVED"}
_TaskRow = namedtuple(
    "_TaskRow", "task_id state attempts cancel_requested_at dismissed_at replayed_as superseded_by erased_at"
)


@dataclass(eq=False)
class Call:
    """One `enqueue()`, with the state of its outbox entry."""

    name: str
    result: Any
    number: int
    tenant: str | None
    follows: str | None = None  # for `on_failure` and `on_settled`, the id of the result that caused it
    state: str = "PENDING"
    error_code: str = ""
    task_id: str = ""
    refusals: int = 0
    was_canceled_while_refused: bool = False
    was_canceled_unsent: bool = False  # Its task is only a record of that, and has no place in a sequence.

    @property
    def handler(self):
        return self.result.task.module_path

    @property
    def queue(self):
        return self.result.task.queue_name

    @property
    def tags(self):
        return self.result.tags

    @property
    def sequence_key(self):
        return stored_name(self.tenant, self.result.task.sequence_key)

    @property
    def is_from_view(self):
        return self.follows is None and "+" not in self.name

    @property
    def can_be_resent(self):
        return self.state == "REFUSED" and not self.was_canceled_unsent


@dataclass(eq=False)
class SeenTask:
    """A task in Orbit, as it was last read. It stays in the history after it is pruned."""

    name: str
    task_id: str
    call: Call  # that of the first task in its family
    parent: SeenTask | None
    original: SeenTask | None  # of a replay
    handler: str
    queue: str
    tags: list[str]
    sequence_key: str | None
    unique_key: str | None
    debounce_key: str | None
    resource_key: str | None
    deadline_at: datetime | None
    halts: bool
    place: str  # in its sequence: its own id, or the place of the halting task that it replays
    state: str = ""
    attempts: int = 0
    is_asked_to_stop: bool = False
    is_dismissed: bool = False
    is_replayed: bool = False
    superseded_by: str | None = None
    is_erased: bool = False
    is_pruned: bool = False
    is_undone: bool = False
    waits_for_children: bool = False
    has_waited: bool = False  # It has been SCHEDULED.
    was_unknown: bool = False
    calls_before_unknown: float = math.inf  # while it is UNKNOWN: how many calls had been made when it became so
    interrupted_after_progress: int | None = None  # the number of the attempt
    may_work_until: datetime | None = None  # after a drain: a statement of the old process can run until then
    times_out_at: datetime | None = None  # of the drained attempt, if it has a timeout

    @property
    def is_superseded(self):
        return self.superseded_by is not None

    @property
    def generation(self):
        return self.name.count(".")

    @property
    def first(self):
        """The task that this one repeats through replays, or itself."""
        return self.original.first if self.original else self

    @property
    def has_failed_in_place(self):
        return self.state == "FAILED" and self.sequence_key is not None and self.halts and not self.is_dismissed

    @property
    def is_halting(self):
        return self.has_failed_in_place and not self.is_replayed

    @property
    def is_dead_letter(self):
        return self.state == "FAILED" and not (self.is_dismissed or self.is_replayed or self.is_pruned)


@dataclass(eq=False)
class Cancel:
    """A request to cancel, with the names of the tasks that the manual says it covers."""

    name: str
    targets: set[str]  # It must stop these.
    may_cover: Callable[[SeenTask], bool]  # It may stop these too, for example if they arrive while it runs.
    covers_later_children: bool = False
    is_direct: Callable[[SeenTask], bool] = lambda task: True  # It ends this task even if other calls share it.
    may_withdraw: Callable[[Call], bool] = lambda call: False  # for a call that has joined the task of another
    selects_states: bool = False  # A target can leave the selection before the cancel reaches it.
    unsent: set[str] = field(default_factory=set)  # targets that no relay had begun to send
    blockers: dict[str, list[tuple[SeenTask, int]]] = field(default_factory=dict)  # by target, with their attempts
    tag: str | None = None  # of `cancel_all()`
    requested_at: datetime = field(default_factory=timezone.now)
    calls_before_end: float = math.inf
    is_delivered: Callable[[], bool] = lambda: False
    is_complete: bool = False


class History:
    def __init__(self, changed, notes):
        self._changed, self._notes = changed, notes
        self.calls = {}  # by the id of the result
        self.tasks = {}  # by task id, in the order of acceptance
        self.cancels = []
        self.fresh_starts = set()  # the ids of the replays that start over
        self._names = Counter()

    def add_call(self, name, result, tenant, follows=None):
        if result.id not in self.calls:
            self.calls[result.id] = Call(self._unused(name), result, len(self.calls), tenant, follows)

    def _unused(self, name):
        self._names[name] += 1
        return name if self._names[name] == 1 else f"{name}#{self._names[name]}"

    def tasks_in(self, *states):
        return [task for task in self.tasks.values() if task.state in states and not task.is_pruned]

    def task_named(self, name):
        return next((task for task in self.tasks.values() if task.name == name), None)

    def unfinished(self):
        return self.tasks_in(*NOT_STARTED, "RUNNING", "UNKNOWN")

    def unsent(self):
        return [call for call in self.calls.values() if call.state == "PENDING"]

    def has_waiting_parent(self):
        return any(task.waits_for_children for task in self.tasks_in("SCHEDULED"))

    def children_of(self, parent):
        return [task for task in self.tasks.values() if task.parent is parent and not task.is_pruned]

    def descendants(self, ancestor):
        """The tasks that are kept, whether or not those between them and the ancestor are."""
        return [task for task in self._reached_from(ancestor, with_replays=False) if not task.is_pruned]

    def tree_below(self, ancestor):
        """The descendants and the replays."""
        return [task for task in self._reached_from(ancestor, with_replays=True) if not task.is_pruned]

    def _reached_from(self, ancestor, *, with_replays):
        members = [ancestor]
        for member in members:  # The list grows.
            members += [task for task in self.tasks.values() if task.parent is member]
            members += [task for task in self.tasks.values() if with_replays and task.original is member]
        return members[1:]

    def with_replays(self, task):
        replay = next((other for other in self.tasks.values() if other.original is task), None)
        return [task, *self.with_replays(replay)] if replay else [task]

    def job_of(self, task):
        """The task whose work this one continues through replays, or itself."""
        return self.job_of(task.original) if task.original and task.task_id not in self.fresh_starts else task

    def replaced_by(self, task):
        """The debounced tasks whose work this one has taken over."""
        replaced = [other for other in self.tasks.values() if other.superseded_by == task.task_id]
        return [earlier for other in replaced if not other.attempts for earlier in (other, *self.replaced_by(other))]

    def calls_joined_to(self, task):
        return [call for call in self.calls.values() if call.task_id == task.task_id and call is not task.call]

    def ahead_of(self, task):
        """The earlier tasks of its sequence that have not given up their places."""
        in_sequence = [other for other in self.tasks.values() if other.sequence_key == task.sequence_key]
        earlier = [other for other in in_sequence if task.sequence_key is not None and other.place < task.place]
        earlier = [other for other in earlier if other.original or other.parent or not other.call.was_canceled_unsent]
        return [other for other in earlier if other.state not in ENDED or other.is_halting]

    def refresh(self):
        """Reads the outbox and the tasks. Returns a description of each change."""
        changes = self._read_outbox() if "outbox" in self._changed else []
        if "tasks" in self._changed:
            changes += self._read_tasks()
        self._changed.clear()
        for cancel in self.cancels:
            self._exempt_shared_tasks(cancel)
        return changes

    def _read_outbox(self):
        changes = []
        rows = _select(("key", "state", "error_code", "task_id", "canceled_at"), OutboxEntry)
        for key, state, error_code, task_id, canceled_at in rows:
            call = self.calls[reference_of(key)]
            was_refused = call.can_be_resent
            call.state, call.error_code, call.task_id = state, error_code, task_id
            call.was_canceled_unsent = canceled_at is not None
            call.was_canceled_while_refused |= was_refused and call.was_canceled_unsent
            if call.can_be_resent and not was_refused:
                call.refusals += 1
                changes.append(f"{call.name} REFUSED ({error_code})")
        return changes

    def _read_tasks(self):
        changes = []
        rows = list(map(_TaskRow._make, _select(_TaskRow._fields, Task)))
        for row in rows:
            task = self.tasks.get(row.task_id) or self._add_task(row.task_id)
            if task.state != row.state:
                changes.append(f"{task.name} {row.state}")
            task.state, task.attempts = row.state, row.attempts
            task.has_waited |= row.state == "SCHEDULED"
            task.is_asked_to_stop = row.cancel_requested_at is not None
            task.is_dismissed = row.dismissed_at is not None
            task.is_replayed = row.replayed_as is not None
            task.superseded_by = row.superseded_by
            is_unknown = row.state == "UNKNOWN"
            task.was_unknown |= is_unknown
            task.calls_before_unknown = min(task.calls_before_unknown, len(self.calls)) if is_unknown else math.inf
            task.is_erased = row.erased_at is not None
        for task_id in sorted(self.tasks.keys() - {row.task_id for row in rows}):
            if not self.tasks[task_id].is_pruned:
                self.tasks[task_id].is_pruned = True
                changes.append(f"{self.tasks[task_id].name} pruned")
        return changes

    def _publisher_of(self, row):
        """Committed atomic work submits its children without a parent if Orbit has lost that."""
        if row.reference in self.calls:
            return None
        call = json.loads(row.payload)["kwargs"]["call"].rpartition(".")[0]
        runs = [note for note in self._notes if note.event == "ran" and note.call == call]
        return self.tasks[runs[-1].task_id]

    def _add_task(self, task_id):
        row = Task.objects.select_related("handler", "queue", "resource").get(pk=task_id)
        original = self.tasks.get(row.replayed_from)
        parent = None if original else self.tasks.get(row.parent_task_id) or self._publisher_of(row)
        if original:
            call, name = original.call, self._unused(f"{original.name}'")
        elif parent:
            call, name = parent.call, f"{parent.name}.{sum(task.parent is parent for task in self.tasks.values()) + 1}"
        else:
            call = self.calls[row.reference]
            name = call.name
        task = self.tasks[task_id] = SeenTask(
            name=name,
            task_id=task_id,
            call=call,
            parent=parent,
            original=original,
            handler=row.handler.handler,
            queue=row.queue.name,
            tags=json.loads(row.tags or "[]"),
            sequence_key=row.sequence_key,
            unique_key=row.unique_key,
            debounce_key=None if original or not row.is_debounced else self._debounce_key(call, parent),
            resource_key=row.resource and row.resource.resource_key,
            deadline_at=row.deadline_at,
            halts=not row.sequence_continues,
            place=original.place if original and original.has_failed_in_place else task_id,
        )
        for cancel in self.cancels:
            if parent and cancel.covers_later_children and parent.name in cancel.targets:
                cancel.targets.add(name)
        return task

    def _debounce_key(self, call, parent):
        """Orbit stores only a hash of the key. The children of one generation all have the same key."""
        key = debounce_key_of_children(parent.generation + 1) if parent else call.result.task.debounce.key
        return stored_name(call.tenant, key)

    def _exempt_shared_tasks(self, cancel):
        """A cancel that reaches a task indirectly leaves it, with its tree, to the other calls that want it."""
        for task in self.tasks.values():
            if task.name not in cancel.targets or cancel.is_direct(task):
                continue
            sharers = [*self.replaced_by(task), *self.calls_joined_to(task)]
            if any(sharer.name not in cancel.targets for sharer in sharers):
                cancel.targets -= {member.name for member in (task, *self.tree_below(task))}


def _select(columns, model):
    """Reads a whole table. A run does this so often that the ORM would take a quarter of its time."""
    connection = connections[router.db_for_read(model)]
    names = ", ".join(map(connection.ops.quote_name, columns))
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {names} FROM {model._meta.db_table} ORDER BY {model._meta.pk.column}")
        return cursor.fetchall()
