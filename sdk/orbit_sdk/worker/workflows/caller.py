"""Declares what workflows need of `Context` and `OfferedTask`, to avoid an import cycle."""

import logging
from collections.abc import Sequence
from datetime import datetime
from typing import Protocol


class CallingTask(Protocol):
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
    attempt_id: str
    fencing_token: str

    @property
    def task(self) -> CallingTask: ...

    @property
    def attempt(self) -> int: ...

    @property
    def log(self) -> logging.LoggerAdapter[logging.Logger]: ...
