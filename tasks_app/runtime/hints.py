"""Notifies the claim scheduler and long polls of this process's commits. A lost hint only delays them."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum

logger = logging.getLogger(__name__)
DUE_SOON_US = 1_000_000  # The periodic sweeps find a later task in time.


class HintKind(Enum):
    WORK_ADDED = "work_added"
    DUE_SOON = "due_soon"  # a task was scheduled within `DUE_SOON_US`
    CAME_DUE = "came_due"  # a task of the application is due; another node may have made it claimable
    PERMIT_FREED = "permit_freed"  # a task of the queue or its application ended or was released
    LIMITS_CHANGED = "limits_changed"  # of the queue, or of the namespace if no queue is given; includes pausing
    TASK_CHANGED = "task_changed"  # the revision of a task grew; detail: its state
    CANCEL_REQUESTED = "cancel_requested"
    ATTEMPT_REVOKED = "attempt_revoked"  # a reservation or a lease is gone; detail: the reason
    CHILD_ENDED = "child_ended"
    CREDENTIAL_CHANGED = "credential_changed"  # revoked, expired or narrowed


@dataclass(frozen=True, slots=True)
class Hint:
    kind: HintKind
    application_id: str = ""
    namespace_id: str = ""
    queue_id: str = ""
    task_id: str = ""
    session_id: str = ""
    attempt_id: str = ""
    handler_ref: int = 0
    priority: int | None = None  # WORK_ADDED: of the task, where it is known
    detail: str = ""
    resource_key: bool = True  # PERMIT_FREED: whether a resource key may have been freed too


Listener = Callable[[Hint], None]
_listeners: list[Listener] = []


def subscribe(listener: Listener) -> Callable[[], None]:
    """`listener` runs in the publisher's thread, and must not block. Call the result to unsubscribe."""
    _listeners.append(listener)
    return lambda: _listeners.remove(listener)


def publish(*hints: Hint) -> None:
    for listener in tuple(_listeners):
        for hint in hints:
            try:
                listener(hint)
            except Exception:
                # The commit has happened: a listener's error must not make the operation look failed.
                logger.exception("a listener failed on %s", hint)
