"""Collects what a transaction does to fairness keys, so that the keys' rows can be updated once, at its end.

Until then, claims and starts in the same transaction read it to allow for what is not written yet. A task is *opened*
when a free permit of its resource key makes it claimable.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from tasks_app.contract.key_choice import Key, RoundRobin, ServedKey
from tasks_app.domain.limits.resource_keys import Opened
from tasks_app.states import Lane


class Group(NamedTuple):
    lane: int
    handler_ref: int
    tier: int


@dataclass(slots=True)
class KeyChange:
    groups: set[Group] = field(default_factory=set)  # those that gained a claimable task
    may_be_empty: bool = False  # a group may have lost its last task
    slots: int = 0  # the change in its slots
    slots_written: int = 0  # the part of `slots` that has been written to the task rows already
    claimed: int = 0  # tasks claimed, whether or not they were started
    starts: int = 0  # attempts started, which spend its budget
    has_new_settings: bool = False

    @property
    def unwritten_slots(self) -> int:
        return self.slots - self.slots_written

    @property
    def only_frees_slots(self) -> bool:
        return self.slots < 0 and not (self.groups or self.may_be_empty or self.starts)


@dataclass(slots=True)
class QueueChanges:
    keys: defaultdict[str, KeyChange] = field(default_factory=lambda: defaultdict(KeyChange))
    turns: list[ServedKey] = field(default_factory=list)  # the key of each claimed task, in order
    has_new_tasks: bool = False  # makes the write mark the queue as having fairness keys


@dataclass(slots=True)
class KeyChanges:
    queues: defaultdict[str, QueueChanges] = field(default_factory=partial(defaultdict, QueueChanges))
    _round_robins: dict[str, RoundRobin] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.queues)

    @property
    def only_free_slots(self) -> bool:
        """Whether the transaction only ends attempts, which allows a faster write."""
        has_new_work = any(queue.turns or queue.has_new_tasks for queue in self.queues.values())
        changes = (change for queue in self.queues.values() for change in queue.keys.values())
        return not has_new_work and all(change.only_frees_slots for change in changes)

    def of(self, queue_id: str, key: str) -> KeyChange:
        """Returns the key's change, for the caller to add to. The call alone marks the key as changed."""
        return self.queues[queue_id].keys[key]

    def for_queue(self, queue_id: str) -> dict[str, KeyChange]:
        return dict(self.queues[queue_id].keys) if queue_id in self.queues else {}

    def running_change(self, queue_id: str, key: str) -> int:
        """Returns the change in the key's slots that the task rows do not show yet."""
        is_changed = queue_id in self.queues and key in self.queues[queue_id].keys
        return self.of(queue_id, key).unwritten_slots if is_changed else 0

    def note_new_task(self, queue_id: str) -> None:
        self.queues[queue_id].has_new_tasks = True

    def note_claimable(self, queue_id: str, key: str, group: Group) -> None:
        self.of(queue_id, key).groups.add(group)

    def note_opened(self, tasks: Iterable[Opened]) -> None:
        for task in tasks:
            if task.fairness_key is not None:
                group = Group(Lane.KEYED.value, task.handler_ref, task.tier)
                self.note_claimable(task.queue_id, task.fairness_key, group)

    def note_read(self, queue_id: str, read: RoundRobin) -> None:
        """Keeps the round robin that a claim has read, so that `note_claim` can advance it.

        Keys that were read before keep their positions, because the rows do not show this transaction's earlier claims.
        """
        known = self._round_robins.setdefault(queue_id, read)
        known.positions = read.positions | known.positions

    def note_claim(self, queue_id: str, key: Key, *, is_started: bool = False) -> None:
        round_robin = self._round_robins.get(queue_id)
        # If no claim has read the round robin, the clock is computed when the changes are written.
        served = ServedKey(key, None) if round_robin is None else round_robin.serve(key)
        self.queues[queue_id].turns.append(served)
        if key is not None:
            change = self.of(queue_id, key)
            change.claimed += 1
            change.starts += is_started
