"""Single submits that arrive together: they share a transaction, and nobody is worse off for it."""

from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from tasks_app.domain.core.submission import group_commit
from tasks_app.domain.core.submission.submission import Accepted
from tests.support.domain.submissions import accept, kind, poison, while_one_is_under_way
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import Actor, await_lock_wait, beside, holding
from tests.tasks_app.conftest import Points
from tests.tasks_app.factories import Tenant, make_tenant


def told(actors: list[Actor]) -> list[str]:
    return [kind(actor.outcome()) for actor in actors]


@pytest.fixture(autouse=True)
def no_line_is_left() -> Iterator[None]:
    yield
    assert group_commit._backlogs == {}


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody stops waiting for the transaction that is under way."""
    monkeypatch.setattr(group_commit, "_patience", group_commit.Patience(60.0))


def test_submits_that_come_while_one_is_under_way_share_the_next_transaction(
    tenant: Tenant, points: Points, patient: None
):
    actors = while_one_is_under_way(tenant, points, [lambda n=n: accept(tenant, f"k-{n}") for n in range(5)])
    accepted = [actor.result() for actor in actors]
    assert len({one.receipt.task_id for one in accepted}) == 6
    # The clock is read once in a transaction.
    moments = Counter(one.receipt.created_at for one in accepted)
    assert sorted(moments.values()) == [1, 5]


def test_each_gets_its_own_answer(tenant: Tenant, points: Points, patient: None):
    f.submit(tenant, key="repeat")
    f.submit(tenant, key="conflict")
    content = {"conflict": {"payload": "2"}, "invalid": {"handler": ""}}
    keys = ["new", "repeat", "conflict", "invalid", "twice", "twice", "last"]
    others = [lambda key=key: accept(tenant, key, **content.get(key, {})) for key in keys]
    answers = told(while_one_is_under_way(tenant, points, others))
    assert answers[:5] == ["new", "new", "repeated", "IdempotencyConflict", "InvalidArgument"]
    assert (sorted(answers[5:7]), answers[7]) == (["new", "repeated"], "new")


def test_a_transaction_that_fails_is_taken_apart(
    tenant: Tenant, points: Points, patient: None, monkeypatch: pytest.MonkeyPatch
):
    poison(monkeypatch, "k-2")
    actors = while_one_is_under_way(tenant, points, [lambda n=n: accept(tenant, f"k-{n}") for n in range(4)])
    assert told(actors) == ["new", "new", "new", "ZeroDivisionError", "new"]


@pytest.mark.server_only("SQLite admits one writer")
def test_no_tenant_waits_for_another(database: None, points: Points, patient: None):
    one, other = make_tenant(), make_tenant()
    f.submit(one), f.submit(other)
    meanwhile: list[Accepted] = []
    points.once("accept.before_commit", lambda: meanwhile.append(beside(lambda: accept(other, "k")).result()))
    accept(one, "k")
    assert [accepted.receipt.deduplicated for accepted in meanwhile] == [False]


@pytest.fixture
def held_key(tenant: Tenant) -> Iterator[Callable[[], None]]:
    """Somebody holds the record of the key `held`, until this is called."""
    f.submit(tenant, key="held")
    with holding("orbit_idempotency_record", "idempotency_key = 'held'") as other:
        yield other.rollback


ROW_LOCK = pytest.mark.server_only("a row lock of somebody else is a server's")


@ROW_LOCK
def test_a_transaction_that_takes_long_holds_nobody_back(tenant: Tenant, held_key: Callable[[], None]):
    waiting = beside(lambda: accept(tenant, "held"))
    await_lock_wait()
    assert accept(tenant, "other").receipt.deduplicated is False
    assert waiting.is_alive()
    held_key()
    assert told([waiting]) == ["repeated"]


@ROW_LOCK
def test_a_key_that_somebody_holds_delays_its_submit_only(
    tenant: Tenant, points: Points, patient: None, held_key: Callable[[], None]
):
    sent = [lambda key=key: accept(tenant, key) for key in ("a", "held", "b")]
    first, a, held, b = while_one_is_under_way(tenant, points, sent)
    assert told([first, a, b]) == ["new"] * 3
    assert held.is_alive()
    held_key()
    assert told([held]) == ["repeated"]
