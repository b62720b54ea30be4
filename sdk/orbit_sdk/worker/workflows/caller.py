"""Declares what steps, children and atomic work need to know about the attempt that calls them.

They cannot import `handling/context.py`, because that module imports them.
"""

import logging
from collections.abc import Sequence
from datetime import datetime
from typing import Protocol


class CallingTask(Protocol):
    """The task whose attempt is running. `OfferedTask` implements this."""

    task_id: str
    queue_id: str
    handler: str
    attempt: int
    origin: str | None
    priority: int
    sensitive: bool
    sequence_key: str | None
    tags: Sequence[str]

    @property
    def available_at(self) -> datetime: ...


class Caller(Protocol):
    """The running attempt. `Context` implements this."""

    attempt_id: str
    fencing_token: str

    @property
    def task(self) -> CallingTask: ...

    @property
    def attempt(self) -> int: ...

    @property
    def log(self) -> logging.LoggerAdapter[logging.Logger]: ...
