"""Lets single submits that arrive together share a transaction.

A submit goes to the database at once if its credential has no transaction under way. Those that arrive meanwhile share
the next one, so an idle node adds no delay and a busy one commits less often. After `PATIENCE_SECONDS` the next
transaction starts beside a slow one. A submit that a shared transaction did not answer is tried again alone.

Each credential has its own backlog, so what one tenant locks or sends delays no other.
"""

import threading
import time
from dataclasses import dataclass, field
from typing import Final

from tasks_app.databases.transactions import give_up_at
from tasks_app.domain.tasks.submission import Accepted, Outcome, Submission, accept, accept_some
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import OrbitError
from tasks_app.observability import telemetry

PATIENCE_SECONDS: Final = 0.025
SHARED_SECONDS_MAX: Final = 1.0  # a lock that one submit meets holds the others up no longer


@dataclass(slots=True, eq=False)
class _Request:
    """A submit that is run by its own thread, or by another one that takes it along."""

    submission: Submission
    outcome: Outcome | None = None
    turn: threading.Event = field(default_factory=threading.Event)  # set when it can stop waiting
    answered: threading.Event = field(default_factory=threading.Event)


@dataclass(slots=True)
class _Backlog:
    """The waiting submits of one credential, and how many of its transactions are under way."""

    waiting: list[_Request] = field(default_factory=list)
    in_progress: int = 0


_lock = threading.Lock()
_backlogs: dict[str, _Backlog] = {}  # by credential; removed when idle


def accept_with_others(principal: Principal, submission: Submission) -> Accepted:
    """Like `accept`, in one transaction with the credential's concurrent submits."""
    mine = _Request(submission)
    with _lock:
        backlog = _backlogs.setdefault(principal.credential_id, _Backlog())
        backlog.waiting.append(mine)
        is_first = not backlog.in_progress
        together = _take(backlog) if is_first else []
    if not is_first:
        mine.turn.wait(PATIENCE_SECONDS)
        with _lock:
            together = _take(backlog) if mine in backlog.waiting else []
    if together:
        _accept_all(principal, backlog, together)
    else:
        mine.answered.wait()
    if mine.outcome is None:
        return accept(principal, submission)
    if isinstance(mine.outcome, OrbitError):
        raise mine.outcome
    return mine.outcome


def _take(backlog: _Backlog) -> list[_Request]:
    together, backlog.waiting = backlog.waiting, []
    backlog.in_progress += 1
    return together


def _accept_all(principal: Principal, backlog: _Backlog, together: list[_Request]) -> None:
    """Sets the outcomes of the submits that the transaction covers, then wakes the next waiting one."""
    outcomes: list[Outcome] = []
    try:
        if len(together) > 1:
            with give_up_at(time.monotonic() + SHARED_SECONDS_MAX):
                outcomes = accept_some(principal, [one.submission for one in together])
        else:
            outcomes = accept_some(principal, [together[0].submission])
    except Exception as error:
        if len(together) == 1:
            raise
        # Which of them caused it shows when each is tried alone.
        telemetry.database_failed("submits that share a transaction", error)
    finally:
        with _lock:
            backlog.in_progress -= 1
            if backlog.waiting:
                backlog.waiting[0].turn.set()
            elif not backlog.in_progress:
                _backlogs.pop(principal.credential_id, None)
        for place, one in enumerate(together):
            one.outcome = outcomes[place] if place < len(outcomes) else None
            one.turn.set()
            one.answered.set()
