"""Holds what a worker still has to tell the server about attempts that have lost their lease."""

from dataclasses import dataclass, field

from orbit_sdk.worker.session.attempts import Attempt, StepReport


@dataclass(slots=True)
class LateWork:
    are_results_accepted: bool = False  # The worker asked for that, and the latest node supports it.
    # Their handlers still run. They are renewed in vain, which holds back their retries and sequences.
    running: set[Attempt] = field(default_factory=set)
    finishes: set[Attempt] = field(default_factory=set)  # Not acknowledged yet.
    # The unacknowledged results of once steps. They are sent even if the lease is lost in the meantime.
    steps: set[StepReport] = field(default_factory=set)

    @property
    def has_results(self) -> bool:
        """Whether a report that could resolve a task is not acknowledged yet."""
        return self.are_results_accepted and bool(self.finishes or self.steps)
