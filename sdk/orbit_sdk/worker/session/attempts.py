"""Holds the worker's state of one attempt."""

from __future__ import annotations

import enum
import math
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

from orbit_sdk.encoding.jsoncodec import encode_text
from orbit_sdk.worker.handling.logs import Unsent
from orbit_sdk.worker.outcomes import Cancelled, Report


class Phase(enum.Enum):
    """The phases of an attempt in its worker.

    OFFERED ── start sent ► STARTING ── STARTED ► RUNNING ── handler ended ► REPORTING ── committed ► (forgotten)
    """

    OFFERED = "offered"
    STARTING = "starting"
    RUNNING = "running"
    REPORTING = "reporting"


@dataclass(slots=True, eq=False, repr=False)
class Attempt:
    """One attempt, or the reservation of one. Only `WorkerProtocol` changes its phase."""

    attempt_id: str
    fencing_token: str
    task: Mapping[str, Any]
    holding: str = field(init=False)  # the item of `start`, `renew` and `release`
    phase: Phase = Phase.OFFERED
    began_at: float = 0.0  # like all times here, by the worker's clock
    renew_at: float = 0.0
    lease_ends_at: float = math.inf
    ends_at_latest: float = math.inf
    progress: tuple[int, str | None] | None = None  # the newest one that was not sent yet
    progress_renews: bool = True  # the next one does not wait until a renewal is due
    steps: Sequence[Mapping[str, Any]] = ()  # what earlier attempts recorded
    step_reports: list[StepReport] = field(default_factory=list)  # not answered yet
    log: Unsent | None = None
    report: Report | None = None
    report_refused: bool = False  # the server called the report INVALID once
    stop_at_start: str | None = None
    expired: bool = False  # the lease has run out by the worker's count, and the handler was cancelled
    lost: bool = False  # the server says that the lease is gone; what the handler still does will be thrown away

    def __post_init__(self) -> None:
        self.holding = f'{{"attempt_id":"{self.attempt_id}","fencing_token":"{self.fencing_token}"}}'

    def __repr__(self) -> str:
        return f"<Attempt {self.attempt_id} {self.phase.value}>"

    def give_up_steps(self) -> None:
        """Fail the step reports that wait for an answer, so that the handler stops."""
        reports, self.step_reports = self.step_reports, []
        for report in reports:
            report.answer.set_exception(Cancelled("LEASE_LOST"))


class StepReport:
    """The report of one step. `answer` is resolved once Orbit has committed it."""

    def __init__(self, attempt: Attempt, name: str, event: str, result: str | None) -> None:
        self.attempt = attempt
        self.attempt_id = attempt.attempt_id
        members = f',"name":{encode_text(name)},"event":"{event}"' + ("" if result is None else f',"result":{result}')
        self.item = f"{attempt.holding[:-1]}{members}}}"
        self.answer: Future[None] = Future()
