"""Keeps what a worker still has to tell the server about attempts that have lost their lease.

A *late result* is the outcome of such an attempt, or of one of its steps. It can resolve a task that became UNKNOWN
when the lease expired. `WorkerProtocol` and its parts fill and empty these sets.
"""

from dataclasses import dataclass, field

from orbit_sdk.worker.session.attempts import Attempt, StepReport


@dataclass(slots=True)
class LateWork:
    """The handlers and reports of one session that have outlasted their leases."""

    are_results_accepted: bool = False  # The worker has `late_results` on.
    # The attempts whose handlers still run. The worker keeps sending renewals for them. The server refuses each, but
    # learns that the handler still runs, so that the task's retry, or the next task with its key, must wait.
    running: set[Attempt] = field(default_factory=set)
    finishes: set[Attempt] = field(default_factory=set)  # The attempts whose late outcome is not acknowledged.
    # The unacknowledged results of steps with `once=True`. They are sent even if the lease is lost in the meantime.
    steps: set[StepReport] = field(default_factory=set)

    @property
    def has_results(self) -> bool:
        """Whether a report that could resolve a task is not acknowledged yet."""
        return self.are_results_accepted and bool(self.finishes or self.steps)
