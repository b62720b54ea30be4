"""A worker that is connected to a server."""

from dataclasses import dataclass
from datetime import datetime

from orbit_sdk.encoding.typed_json import RawModel


@dataclass(frozen=True)
class WorkerHandler:
    """A handler that a worker can run."""

    handler: str
    handler_version: str


@dataclass(frozen=True)
class ConnectedWorker(RawModel):
    """An item of `list_workers()`."""

    session_id: str
    worker_name: str
    node_id: str  #: The server that it is connected to
    sdk: str
    app_version: str  #: Empty if the worker reports none
    queues: tuple[str, ...]  #: Their names, as far as they are in the credential's scope
    handlers: tuple[WorkerHandler, ...]
    capacity: int  #: Its number of slots
    running: int  #: With prefetching, this can exceed `capacity`.
    draining: bool
    connected_at: datetime
