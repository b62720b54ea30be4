"""Defines the lost period, and the fates that a recovery gives tasks."""

from enum import Enum, auto
from typing import Final, NamedTuple

from tasks_app.domain import audit
from tasks_app.states import RetryMode

ACTOR: Final = audit.command("orbit_recover")


class LostPeriod(NamedTuple):
    """No task started after `ended_at`. `token` is the time of the recovery."""

    ended_at: int
    token: int


class Fate(Enum):
    UNKNOWN = auto()  # It may have run, and is not safe to repeat.
    REPEATED = auto()  # It may have run, and is safe to repeat.
    NOT_DUE = auto()  # It cannot have run.
    ENDED = auto()  # It had ended without success before the backup, and may have been replayed since.


def fate_if_due(retry_mode: str) -> Fate:
    return Fate.REPEATED if retry_mode == RetryMode.SAFE else Fate.UNKNOWN
