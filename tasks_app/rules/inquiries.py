"""The values of inquiries that pass between the protocol and the domain, and the schedule for asking again."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import NamedTuple

from tasks_app.errors import OrbitError
from tasks_app.limits import INQUIRY_BACKOFF_SECONDS_MAX
from tasks_app.rules.attempt_items import Declaration, ErrorReport
from tasks_app.states import Finding, InquiryKind


class Subject(NamedTuple):
    """The queue, handler and kind of an inquiry, which decide the workers that can answer it."""

    queue_id: str
    handler_ref: int
    kind: str


@dataclass(frozen=True, slots=True)
class Respondent:
    """A worker that answers inquiries. `handlers` says which of its handlers are atomic or can be reconciled."""

    credential_id: str
    worker_name: str
    queue_ids: tuple[str, ...]
    handlers: Mapping[int, Declaration]

    def can_answer(self, subject: Subject) -> bool:
        return subject.queue_id in self.queue_ids and self.supports(subject.handler_ref, subject.kind)

    def supports(self, handler_ref: int, kind: str) -> bool:
        declared = self.handlers.get(handler_ref)
        if declared is None:
            return False
        if kind == InquiryKind.RESTORED:  # Such an inquiry takes on whichever kind the worker has declared.
            return declared.kind is not None
        # A step names its own reconcile function, so any worker with the handler can be asked about it.
        return kind in (InquiryKind.STEP, declared.kind)


class Call(NamedTuple):
    """One question to a worker: the task's revision when it was asked, and the time.

    Both values are encoded in the inquiry ID, which the worker repeats in its reply. So Orbit need not store each call.
    Even if it has asked again meanwhile, it can tell when a late reply was requested, and for which revision.
    """

    revision: int
    began_at: int

    @property
    def inquiry_id(self) -> str:
        return f"{self.revision:016x}{self.began_at:016x}"

    @classmethod
    def from_id(cls, inquiry_id: str) -> Call:
        return cls(int(inquiry_id[:16], 16), int(inquiry_id[16:], 16))


@dataclass(frozen=True, slots=True)
class Reply:
    """A worker's answer. `result` is JSON text as sent. An answer with a `fault` decides nothing."""

    task_id: str
    call: Call
    finding: Finding
    result: str | None = None
    error: ErrorReport | None = None
    fault: OrbitError | None = None


def backoff(asks: int) -> timedelta:
    return timedelta(seconds=min(2 ** (asks - 1), INQUIRY_BACKOFF_SECONDS_MAX))
