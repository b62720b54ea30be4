"""Defines what a worker knows about one attempt."""

import enum
import math
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

import msgspec

from orbit_sdk.contract import worker_frames as frames
from orbit_sdk.encoding.names import result_id_field
from orbit_sdk.worker.handling.logs import LogBuffer
from orbit_sdk.worker.outcomes import Cancelled, Report
from orbit_sdk.worker.session.step_pages import StepPages, StepsAtStart
from orbit_sdk.worker.workflows.records import Record

_NO_STEPS: Mapping[str, Record] = frozendict()


class Phase(enum.Enum):
    """The phases of an attempt in its worker. A started offer is STARTED_AHEAD while it waits for a slot.

    An attempt stays STARTING until the last page of its recorded steps has arrived.

    OFFERED ── start sent ► STARTING ── STARTED ► RUNNING ── handler ended ► REPORTING ── committed ► (removed)
                        STARTED_AHEAD ── slot free ► RUNNING
                        STARTED_AHEAD ── not needed ► RELEASING ── released ► (removed)
    """

    OFFERED = "offered"
    STARTED_AHEAD = "started_ahead"
    RELEASING = "releasing"
    STARTING = "starting"
    RUNNING = "running"
    REPORTING = "reporting"


@dataclass(slots=True, eq=False, repr=False)
class Attempt:
    attempt_id: str
    fencing_token: str
    task: Mapping[str, Any]
    phase: Phase = Phase.OFFERED

    # Times, all by the worker's clock.
    offered_at: float = 0.0
    started_at: float = 0.0
    renew_at: float = 0.0
    lease_ends_at: float = math.inf
    lease_seconds: float = 0.0
    hard_deadline: float = math.inf  # The attempt's timeout plus a grace period. No renewal goes beyond it.
    expires_at: float = math.inf  # The task's deadline.

    progress: tuple[int, str | None] | None = None  # Not sent yet.
    had_progress: bool = False  # An attempt's first progress is sent at once, and later progress periodically.
    # The `finish` waits until the last progress is acknowledged, because the server rejects later progress.
    finish_awaits_progress: bool = False
    kept_steps: StepsAtStart | None = None  # What the cache had when the task was offered. Its `start` names them.
    step_pages: StepPages | None = None  # Set while further pages are being fetched.
    steps: Mapping[str, Record] = _NO_STEPS  # Of earlier attempts.
    step_reports: list[StepReport] = field(default_factory=list)  # Not acknowledged yet.
    log: LogBuffer | None = None  # Not sent yet.
    report: Report | None = None
    report_rejected: bool = False  # The server has refused a report, which was replaced with a failure.
    successor: Attempt | None = None

    pending_cancel_reason: str | None = None  # The reason in a `cancel` that overtook the reply to `start`.
    has_timed_out: bool = False
    expired: bool = False  # This and `lost` describe the lease.
    lost: bool = False

    # The next three are for Celery tasks that would leave their work half done if they were stopped.
    outlives_lease: bool = False  # A lost lease neither kills the handler nor frees the slot.
    is_awaited: bool = False  # Even after a lost lease, the task's next run waits for the handler to end.
    must_stop: bool = False  # The server has refused a renewal, and has not allowed the handler to continue.

    open_step: str | None = None  # The latest step with `once=True` that has begun.
    # Whether one of its steps has a reconcile function. The worker then tells the server how long the handler runs
    # after a lost lease, because that function must not be called while the handler may still do the work.
    has_reconciled_step: bool = False

    def __repr__(self) -> str:
        return f"<Attempt {self.attempt_id} {self.phase.value}>"

    @property
    def keeps_place(self) -> bool:
        """Whether the server keeps the task RUNNING if its handler still runs after the deadline or the timeout.

        It does if the deadline comes first, because the task would become EXPIRED although it may still succeed. It
        also does if another task could start beside it: one in its sequence, or one with the same resource, unique or
        debounce key (`exclusive`).
        """
        ends_by_expiring = self.expires_at < self.hard_deadline
        return ends_by_expiring or "exclusive" in self.task or "sequence_key" in self.task

    @property
    def reports_its_end(self) -> bool:
        """Whether the server must learn when the handler ends, even without a lease."""
        return self.is_awaited or self.keeps_place

    @property
    def task_ids(self) -> dict[str, Any]:
        return {"task_id": self.task.get("task_id"), **result_id_field(self.task.get("payload"))}

    def fail_pending_steps(self) -> None:
        reports, self.step_reports = self.step_reports, []
        for report in reports:
            report.committed.set_exception(Cancelled("LEASE_LOST"))


class StepReport:
    """An event of a step, to be sent to Orbit. The future `committed` is resolved once Orbit has stored it.

    `event` is one of these:

    - BEGUN: a step with `once=True` is about to run. `text` is the JSON declaration of its reconcile function, if any.
    - DONE: a step has returned, and `text` is its result as JSON. The deadline of a sleep or of a wait for signals is
      stored as a step's result too, and `wait` is then "SLEEP" or "SIGNAL".
    - UNDONE: a step that had begun has had no effect.
    """

    def __init__(
        self,
        attempt: Attempt,
        name: str,
        event: str,
        text: str | None,
        wait: str | None = None,
        *,
        is_atomic: bool = False,
    ) -> None:
        self.attempt = attempt
        self.attempt_id = attempt.attempt_id
        self.name = name
        self.event = event
        self.reconcile = text if event == "BEGUN" else None
        self._result = text if event == "DONE" else None
        self._wait = wait
        self._is_atomic = is_atomic
        self.committed: Future[None] = Future()

    def item(self) -> frames.StepItem:
        step = self.attempt_id, self.attempt.fencing_token, self.name
        if self.event == "DONE":
            return frames.StepDone(*step, result=frames.raw(self._result), wait=self._wait, atomic=self._is_atomic)
        if self.event == "UNDONE":
            return frames.StepUndone(*step)
        reconcile = None if self.reconcile is None else msgspec.json.decode(self.reconcile, type=frames.Reconcile)
        return frames.StepBegun(*step, reconcile)

    @property
    def is_pending(self) -> bool:
        return self in self.attempt.step_reports
