"""Keeps what a worker still has to tell the server about attempts that have lost their lease."""

from dataclasses import dataclass, field

from orbit_sdk.worker.session.attempts import Attempt, StepReport


@dataclass(slots=True)
class LateWork:
    are_results_accepted: bool = False
    # The server refuses their renewals, but learns from them that a retry, or the next task with the key, must wait.
    running: set[Attempt] = field(default_factory=set)
    finishes: set[Attempt] = field(default_factory=set)  # Not acknowledged yet.
    # The unacknowledged results of steps with `once=True`.
    steps: set[StepReport] = field(default_factory=set)

    @property
    def has_results(self) -> bool:
        return self.are_results_accepted and bool(self.finishes or self.steps)
