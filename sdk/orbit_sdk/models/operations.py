"""Operation intents of the lifecycle app, which manages downloads.

An *operation* asks an external service, the *upstream*, to prepare the item `gid`. It must not be repeated, so Orbit
first stores its *intent*. The intent's *row* shows the download's progress. A reconciliation can *release* an intent,
which removes it, or only ask the upstream (LOOKUP).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from orbit_sdk.encoding.names import Id
from orbit_sdk.encoding.typed_json import RawModel
from orbit_sdk.states import OperationState


@dataclass(frozen=True)
class Operation(RawModel):
    """An operation intent. For a DELETED intent, only a tombstone remains and the fields of its row are None.

    A `legacy` row was created without an intent. It has no `operation_id` until its first report or its deletion.
    """

    gid: int
    state: OperationState
    operation_id: Id | None = None
    name: str | None = None
    requester: str | None = None
    delete_operation_id: Id | None = None
    status: str | None = None
    status_text: Mapping[str, str] = field(default_factory=dict)
    progress: int | None = None
    storage_node: str | None = None
    last_revision: int | None = None
    legacy: bool = False
    created_at: datetime | None = None
    updated_at: datetime | None = None
    submitted_at: datetime | None = None
    evidence: Any = None


@dataclass(frozen=True)
class Reconciliation:
    """The result of a reconciliation. `operation` is None if the intent was released; `lookup` is LOOKUP's result."""

    operation: Operation | None
    lookup: Any = None


@dataclass(frozen=True)
class OperationEvent(RawModel):
    """A status change of an operation intent, from `subscribe_events`."""

    cursor: str
    gid: int
    operation_id: Id
    status: str
    created_at: datetime
