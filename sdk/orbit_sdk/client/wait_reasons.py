"""Describes in words what a task is waiting for."""

from orbit_sdk.models.tasks import Waiting
from orbit_sdk.models.waits import describe_wait

# The keys are the values that the API gives as `waiting.reason`.
_AWAITED = {
    "WAITS": "a time, a signal or its child tasks",
    "SEQUENCE": "an earlier task of its sequence",
    "SNOOZED": "its snooze to end",
    "NOT_DUE": "its scheduled time",
    "YIELD_DELAY": "another task to go first",
    "QUEUE_PAUSED": "its queue to be resumed",
    "HANDLER_PAUSED": "its task function to be resumed",
    "KEY_PAUSED": "its fairness key to be resumed",
    "QUEUE_HELD": "the hold on its queue to end",
    "KEY_HELD": "the hold on its fairness key to end",
    "NO_COMPATIBLE_WORKER": "a worker that can run it",
    "KEY_LIMIT": "a running task with its fairness key to end",
    "KEY_START_RATE": "its fairness key's start rate to allow it",
    "APPLICATION_LIMIT": "a running task of its application to end",
    "QUEUE_LIMIT": "a running task in its queue to end",
    "RESOURCE_KEY": "its resource key to be released",
    "START_RATE": "the start rate to allow it",
    "NO_FREE_WORKER": "a free worker",
    "BEHIND_OTHERS": "its turn in the queue",
}


def awaited(waiting: Waiting) -> str | None:
    """The words that follow "waiting for", or None if this version of the SDK does not know the reason."""
    detail = waiting.detail
    # The task itself has asked to wait, and the detail says for what, as in "signal approved or its child tasks".
    if waiting.reason == "WAITS" and isinstance(detail, dict):
        signals = detail.get("signals", ())
        conditions = describe_wait(signals, children="children_left" in detail, until=detail.get("until"))
        if conditions:
            return conditions
    return _AWAITED.get(waiting.reason)
