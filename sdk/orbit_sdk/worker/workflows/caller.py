"""What steps, children and atomic work need to know about the attempt that calls them."""

import logging
from datetime import datetime
from typing import Protocol


class CallingTask(Protocol):
    """Implemented by `OfferedTask`."""

    task_id: str
    queue_id: str
    handler: str
    attempt: int
    origin: str | None
    sequence_key: str | None

    @property
    def available_at(self) -> datetime: ...


class Caller(Protocol):
    """Implemented by `Context`."""

    attempt_id: str
    fencing_token: str

    @property
    def task(self) -> CallingTask: ...

    @property
    def attempt(self) -> int: ...

    @property
    def log(self) -> logging.LoggerAdapter[logging.Logger]: ...
