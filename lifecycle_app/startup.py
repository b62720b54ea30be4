"""Enforces the order in which a process starts: setup (`bound`), recovery, connections, and then deliveries.

If recovery fails, storage nodes may connect, but get no commands until a later run succeeds. `/readyz` says so.
"""

from enum import IntEnum


class StartOrderViolation(Exception):
    """A startup step ran out of order."""


class Step(IntEnum):
    NEW = 0
    BOUND = 1  # The process is set up, and has not yet run the recovery.
    RECOVERY_TRIED = 2
    CONNECTING = 3


class StartOrder:
    def __init__(self) -> None:
        self._step = Step.NEW
        self._recovery_error: str | None = None
        self.is_recovered = False

    def bound(self) -> None:
        self._advance(Step.NEW, Step.BOUND)

    def recovery_ended(self, error: str | None) -> None:
        if self._step < Step.RECOVERY_TRIED:
            self._advance(Step.BOUND, Step.RECOVERY_TRIED)
        self._recovery_error = error
        self.is_recovered = self.is_recovered or error is None

    def connections_begin(self) -> None:
        self._advance(Step.RECOVERY_TRIED, Step.CONNECTING)

    @property
    def may_connect(self) -> bool:
        return self._step is Step.CONNECTING

    @property
    def may_dispatch(self) -> bool:
        return self.may_connect and self.is_recovered

    def problem(self) -> str | None:
        if self.is_recovered:
            return None
        if self._recovery_error is None:
            return "the recovery of operation intents has not finished yet"
        return (
            f"the recovery of operation intents failed ({self._recovery_error}); nothing is dispatched to storage nodes"
        )

    def _advance(self, before: Step, after: Step) -> None:
        if self._step is not before:
            raise StartOrderViolation(f"{after.name} must follow {before.name}, not {self._step.name}")
        self._step = after
