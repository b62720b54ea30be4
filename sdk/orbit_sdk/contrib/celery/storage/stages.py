"""The state machine of a delivery: its stages, the transitions between them, and how its row stores them."""

import enum
import json
from collections.abc import Mapping
from typing import Any

from django.db.models import Q

from orbit_sdk.contrib.celery.models import Delivery, DeliveryState


class Stage(enum.Enum):
    """A finer form of the row's `state`."""

    QUEUED = enum.auto()  # It waits for its first run, a retry or a replay.
    REQUEUED = enum.auto()  # A run has put the message back in its queue, so the next run is a redelivery.
    # Its queue was purged. An attempt that begins before Orbit gets the cancel discards the message.
    PURGED = enum.auto()
    CANCELED = enum.auto()  # Orbit has canceled the task, but the result REVOKED has not been reported yet.
    RUNNING = enum.auto()
    ABANDONED = enum.auto()  # Its attempt was lost. It waits for a decision, or for that attempt to end after all.
    SUCCESS = enum.auto()
    FAILURE = enum.auto()
    REVOKED = enum.auto()
    IGNORED = enum.auto()  # The task raised `Ignore`, or was replaced with `Task.replace()`.
    MOVED = enum.auto()  # The task was retried in another queue, as a new task in Orbit.


class Transition(enum.Enum):
    START = enum.auto()  # An attempt begins, perhaps after one that was lost.
    END = enum.auto()  # The delivery gets a result, or a run returns it to its queue.
    OVERRULE = enum.auto()  # Orbit's final state differs from the result that was reported.
    REOPEN = enum.auto()  # The task is replayed.
    LINK = enum.auto()  # The synchronizer learns the task's ID before any attempt does.
    PURGE = enum.auto()
    # The synchronizer takes the tasks of a mass cancel out of their queues, and reports them later, in batches. A
    # single canceled task goes straight to END.
    CANCEL = enum.auto()
    ABANDON = enum.auto()  # The synchronizer finds the task UNKNOWN.


IN_QUEUE = (Stage.QUEUED, Stage.REQUEUED)  # They count toward the length of a queue.
WAITING = (*IN_QUEUE, Stage.PURGED, Stage.CANCELED)
STARTED = (Stage.RUNNING, Stage.ABANDONED)
RESULTS = (Stage.SUCCESS, Stage.FAILURE, Stage.REVOKED)

# For each transition, the stages in which it may happen, and those to which it may lead from there.
TRANSITIONS: dict[Transition, dict[Stage, tuple[Stage, ...]]] = {
    Transition.START: dict.fromkeys(WAITING + STARTED, (Stage.RUNNING,)),
    Transition.END: dict.fromkeys(WAITING + STARTED, (*RESULTS, Stage.IGNORED, Stage.MOVED, *IN_QUEUE)),
    Transition.OVERRULE: dict.fromkeys(RESULTS, (*RESULTS, Stage.IGNORED)),
    Transition.REOPEN: dict.fromkeys(Stage, (Stage.QUEUED,)),
    Transition.LINK: {stage: (stage,) for stage in WAITING},
    Transition.PURGE: dict.fromkeys(IN_QUEUE, (Stage.PURGED,)),
    Transition.CANCEL: dict.fromkeys(IN_QUEUE, (Stage.CANCELED,)),
    Transition.ABANDON: dict.fromkeys(STARTED, (Stage.ABANDONED,)),
}


def allows(transition: Transition, delivery: Delivery) -> bool:
    return stage_of(delivery) in TRANSITIONS[transition]


def check(transition: Transition, source: Stage, target: Stage) -> None:
    if target not in TRANSITIONS[transition].get(source, ()):
        raise RuntimeError(f"{transition.name} cannot take a delivery from {source.name} to {target.name}")


# -- Storage
#
# Four stages share their `state` with QUEUED or RUNNING. A *mark*, which is a special value in another column,
# distinguishes them.
#
#   Stage       state     Mark
#   REQUEUED    WAITING   outcome is "requeued"
#   PURGED      WAITING   outcome is {"purged_at": <time>}
#   CANCELED    WAITING   outcome is {"purged_at": null}
#   ABANDONED   RUNNING   worker is empty

_PURGED_AT = "purged_at"
_LEFT_QUEUE = f'{{"{_PURGED_AT}"'

# This mark is a bare value, because it is passed to `deliveries.end` as a run's outcome.
REQUEUED_OUTCOME = "requeued"
# CANCELED is stored like PURGED, so that it too leaves the queue, but without a time. The time only tells an attempt to
# discard the task, and Orbit starts no attempt of a task that it has canceled.
CANCELED_MARK = {"outcome": json.dumps({_PURGED_AT: None})}
ABANDONED_MARK = {"worker": ""}
IS_IN_QUEUE = Q(state=DeliveryState.WAITING) & ~Q(outcome__startswith=_LEFT_QUEUE)


def stage_of(delivery: Delivery) -> Stage:
    return stage_in(vars(delivery))


def stage_in(columns: Mapping[str, Any]) -> Stage:
    if columns["state"] == DeliveryState.RUNNING:
        return Stage.ABANDONED if columns["worker"] == ABANDONED_MARK["worker"] else Stage.RUNNING
    if columns["state"] != DeliveryState.WAITING:
        return Stage[columns["state"]]
    outcome = columns["outcome"] or ""
    if outcome.startswith(_LEFT_QUEUE):
        return Stage.CANCELED if outcome == CANCELED_MARK["outcome"] else Stage.PURGED
    return Stage.REQUEUED if outcome == json.dumps(REQUEUED_OUTCOME) else Stage.QUEUED


def purged_mark(moment: float) -> dict[str, str]:
    return {"outcome": json.dumps({_PURGED_AT: moment})}


def purged_at(delivery: Delivery) -> float | None:
    """Return when the delivery was purged, or None. START keeps the mark, so that the attempt discards the task."""
    outcome = json.loads(delivery.outcome or "null")
    return outcome.get(_PURGED_AT) if isinstance(outcome, dict) else None
