"""Group commit for single submits: those that arrive together share a transaction.

A submit starts a transaction immediately if its credential has none running. Submits that arrive in the meantime share
the next one, so an idle server adds no delay and a busy one commits less often. If a transaction takes unusually long
(`Patience`), the next one starts beside it.

There is no background thread: one of the waiting request threads, the leader, runs the transaction for the whole batch.
Each credential has its own backlog, so one tenant's locks and load do not delay another.
"""

import threading
import time
from dataclasses import dataclass, field
from typing import Final

from tasks_app.databases.transactions import transaction_deadline
from tasks_app.domain.core.attempts.fallbacks import log_fallback
from tasks_app.domain.core.submission.submission import Accepted, Outcome, Submission, accept, accept_some
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import OrbitError
from tasks_app.runtime.patience import Patience

SHARED_SECONDS_MAX: Final = 1.0  # the longest that one submit's lock wait can delay the rest of its batch


@dataclass(slots=True, eq=False)
class _Request:
    submission: Submission
    outcome: Outcome | None = None  # stays None, which causes a separate retry, if the batch failed or stopped early
    wakeup: threading.Event = field(default_factory=threading.Event)  # set when it may lead, or has been run
    done: threading.Event = field(default_factory=threading.Event)  # set when its batch has ended


@dataclass(slots=True)
class _Backlog:
    waiting: list[_Request] = field(default_factory=list)
    running: int = 0


_patience = Patience()
_lock = threading.Lock()
_backlogs: dict[str, _Backlog] = {}


def accept_batched(principal: Principal, submission: Submission) -> Accepted:
    request = _Request(submission)
    backlog, batch = _enqueue(principal, request)
    if batch:
        _lead(principal, backlog, batch)
    else:
        request.done.wait()
    if request.outcome is None:
        return accept(principal, submission)
    if isinstance(request.outcome, OrbitError):
        raise request.outcome
    return request.outcome


def _enqueue(principal: Principal, request: _Request) -> tuple[_Backlog, list[_Request]]:
    with _lock:
        backlog = _backlogs.setdefault(principal.credential_id, _Backlog())
        backlog.waiting.append(request)
        if not backlog.running:
            return backlog, _take_batch(backlog)
    request.wakeup.wait(_patience.seconds)
    with _lock:
        batch = _take_batch(backlog) if request in backlog.waiting else []
    return backlog, batch


def _take_batch(backlog: _Backlog) -> list[_Request]:
    batch, backlog.waiting = backlog.waiting, []
    backlog.running += 1
    return batch


def _lead(principal: Principal, backlog: _Backlog, batch: list[_Request]) -> None:
    outcomes: list[Outcome] = []
    began = time.monotonic()
    try:
        outcomes = _accept_batch(principal, [request.submission for request in batch])
    finally:
        _patience.record(time.monotonic() - began)
        with _lock:
            backlog.running -= 1
            if backlog.waiting:
                backlog.waiting[0].wakeup.set()
            elif not backlog.running:
                _backlogs.pop(principal.credential_id, None)
        for request, outcome in zip(batch, outcomes, strict=False):
            request.outcome = outcome
        for request in batch:
            request.wakeup.set()
            request.done.set()


def _accept_batch(principal: Principal, submissions: list[Submission]) -> list[Outcome]:
    if len(submissions) == 1:
        return accept_some(principal, submissions)
    try:
        with transaction_deadline(time.monotonic() + SHARED_SECONDS_MAX):
            return accept_some(principal, submissions)
    except Exception as error:
        # Each thread now retries its own submit, so only the one that caused the error gets it.
        log_fallback("submits that share a transaction", error)
        return []
