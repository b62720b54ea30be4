"""A sequence that a failed task has halted."""

from dataclasses import dataclass
from datetime import datetime

from orbit_sdk.encoding.typed_json import RawModel
from orbit_sdk.models.tasks import TaskSummary


@dataclass(frozen=True)
class HaltedSequence(RawModel):
    """An item of `list_halted_sequences()`."""

    sequence_key: str
    halted_at: datetime
    waiting: int  #: The number of tasks behind the head
    head: TaskSummary  #: The failed task. Replay or dismiss it to let the sequence continue.
