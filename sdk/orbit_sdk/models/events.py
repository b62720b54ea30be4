"""Models of task events and attempt logs."""

from dataclasses import dataclass
from datetime import datetime
from typing import Any

from orbit_sdk.encoding.names import Id, Revision
from orbit_sdk.encoding.typed_json import Model, RawModel
from orbit_sdk.states import EventType, TaskState


@dataclass(frozen=True)
class Event(RawModel):
    """One event. `cursor` identifies it; several events may share a revision."""

    cursor: str
    type: EventType
    task_id: Id
    queue_id: Id
    revision: Revision
    state: TaskState
    created_at: datetime
    data: Any = None


@dataclass(frozen=True)
class EventPage:
    """A page of the event feed. Resume from `next_cursor`, which is also set at the end of the feed.

    A page that was requested with `after="now"` has the server's time in `read_at`.
    """

    items: tuple[Event, ...]
    next_cursor: str
    read_at: datetime | None = None


@dataclass(frozen=True)
class AttemptLog(Model):
    """The stored log of one attempt. `dropped_lines` is the number of older lines that were discarded."""

    attempt_id: Id
    attempt: int
    text: str
    dropped_lines: int
