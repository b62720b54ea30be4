"""The result of canceling the tasks that match a filter."""

from dataclasses import dataclass
from datetime import datetime

from orbit_sdk.encoding.names import Id
from orbit_sdk.encoding.typed_json import Model


@dataclass(frozen=True)
class CancelResult(Model):
    """What `cancel_tasks()` did. After a dry run, only `matched` and `created_to` are meaningful."""

    matched: int
    canceled: int
    cancel_requested: int  #: running tasks whose workers were asked to stop
    skipped: int  #: tasks that stopped matching before their turn, or that were spared
    refused: tuple[Id, ...]  #: descendants left unchanged because their queues are outside the credential's scope
    children_canceled: int
    created_to: datetime  #: tasks accepted at or after this time were not included
