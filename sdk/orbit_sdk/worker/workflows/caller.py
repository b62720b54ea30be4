"""Defines `ctx.task`, and declares what else workflows need of `Context`, which they cannot import."""

import logging
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime
from typing import Any, Protocol

from orbit_sdk.encoding.text_forms import parse_instant
from orbit_sdk.worker.reporting.masking.scopes import masking


class Caller(Protocol):
    attempt_id: str
    fencing_token: str

    @property
    def task(self) -> OfferedTask: ...

    @property
    def attempt(self) -> int: ...

    @property
    def log(self) -> logging.LoggerAdapter[logging.Logger]: ...


class OfferedTask:
    """The task being run. A larger `priority` is more urgent; it is 0 if an AGED namespace omits it."""

    task_id: str
    queue_id: str
    handler: str
    handler_version: str
    payload_version: str
    payload: Any  # as it was sent, before any check against the handler's annotation
    attempt: int  # the attempt number, starting at 1; offers that never started are not counted
    priority: int = 0
    attempt_timeout_ms: int | None = None
    resource_key: str | None = None
    sequence_key: str | None = None
    parent_task_id: str | None = None
    tags: Sequence[str] = ()
    origin: str | None = None  # identifies the work across replays, for the completion record of an atomic task
    first_task_id: str | None = None  # for a replay that does not start over: the task that began its work
    traceparent: str | None = None  # the W3C trace context of the submit, to be continued by the handler
    sensitive: bool = False  # The payload must not appear in logs or errors.
    repeatable: bool = False  # It was submitted with the retry mode SAFE.
    exclusive: bool = False  # A key, such as a resource key, forbids other tasks to run alongside it.

    def __init__(self, members: Mapping[str, Any]) -> None:
        # The class supplies the defaults. The two times stay text until their properties are read.
        self.__dict__.update(members)

    @property
    def available_at(self) -> datetime:
        return parse_instant(self.__dict__["available_at"])

    @property
    def deadline_at(self) -> datetime | None:
        text = self.__dict__.get("deadline_at")
        return None if text is None else parse_instant(text)

    def masking(self) -> AbstractContextManager[None]:
        return masking(self.payload, when=True) if self.sensitive else nullcontext()

    def __repr__(self) -> str:
        return f"<task {self.task_id} {self.handler}@{self.handler_version} attempt {self.attempt}>"
