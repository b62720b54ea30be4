"""Runs concurrent submissions and classifies their outcomes."""

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from tasks_app.domain.core.submission import group_commit, submission
from tasks_app.domain.core.submission.group_commit import accept_batched
from tasks_app.domain.core.submission.submission import Accepted
from tests.support.waiting import eventually
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import Actor, beside
from tests.tasks_app.conftest import Points
from tests.tasks_app.factories import Tenant

SERVER = pytest.mark.server_only("answers of COMMIT are lost between a client and a server")


def kind(outcome: Any) -> str:
    """`new`, `repeated`, or the name of the error."""
    if isinstance(outcome, BaseException):
        return type(outcome).__name__
    return "repeated" if outcome.receipt.deduplicated else "new"


def kinds(outcomes: list[Any]) -> Counter[str]:
    return Counter(map(kind, outcomes))


def poison(monkeypatch: pytest.MonkeyPatch, key: str) -> None:
    """Every transaction with that key fails after it has written its rows."""
    real = submission._accept_in

    def poisoned(intake: Any, tx: Any) -> Any:
        outcomes = real(intake, tx)
        if any(one.key == key for one in intake.submissions):
            raise ZeroDivisionError("a fault of ours")
        return outcomes

    monkeypatch.setattr(submission, "_accept_in", poisoned)


def accept(tenant: Tenant, key: str, **fields: Any) -> Accepted:
    return accept_batched(tenant.principal, f.submission_of(tenant, key, **fields))


def while_one_is_under_way(tenant: Tenant, points: Points, others: list[Callable[[], Accepted]]) -> list[Actor]:
    """Starts the others, in order, while a submit stands before its COMMIT; lets it go on when all of them wait."""
    f.submit(tenant)  # the handler's row exists
    first, resume = points.pause("accept.before_commit", lambda: accept(tenant, "first"))
    actors, line = [first], group_commit._backlogs[tenant.credential_id]
    for count, other in enumerate(others, start=1):
        actors.append(beside(other))
        eventually(lambda count=count: len(line.waiting) == count)
    resume()
    return actors
