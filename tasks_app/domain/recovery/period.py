"""The time between a backup and its restore, of which Orbit has no record."""

from enum import Enum, auto
from typing import Final, NamedTuple

from tasks_app.domain import audit
from tasks_app.states import RetryMode

ACTOR: Final = audit.command("orbit_recover")


class LostPeriod(NamedTuple):
    """No task started after `ended_at`. `token` is the time of the recovery, to which fencing tokens are raised."""

    ended_at: int
    token: int


class Fate(Enum):
    """What a recovery does with a task."""

    UNKNOWN = auto()
    REPEATED = auto()  # It may have run, and is safe to repeat.
    NOT_DUE = auto()  # It cannot have run.
    ENDED = auto()  # It may have been replayed.


def fate_if_due(retry_mode: str) -> Fate:
    return Fate.REPEATED if retry_mode == RetryMode.SAFE else Fate.UNKNOWN
