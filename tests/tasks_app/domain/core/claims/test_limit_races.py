"""No limit admits too many tasks if another transaction commits in the middle of a claim."""

from collections.abc import Callable
from types import ModuleType

import pytest

from tasks_app.domain.core.claims import capacity, reservation
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.domain.limits import key_gates
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import Tenant

pytestmark = pytest.mark.server_only("SQLite runs one writing transaction at a time")
THREE_A_DAY = (3, 86_400_000)
OWNERS = {
    "queue": f.change_queue,
    "application": f.set_quotas,
    "key": lambda tenant, **limits: f.set_key(tenant, "k", **limits),
}


@pytest.fixture(params=[(owner, limit) for owner in OWNERS for limit in ("start_rate", "max_running")], ids="-".join)
def limit_to_three(request: pytest.FixtureRequest, tenant: Tenant) -> Callable[[], None]:
    owner, limit = request.param
    return lambda: OWNERS[owner](tenant, **{limit: THREE_A_DAY if limit == "start_rate" else 3})


def commit_before(monkeypatch: pytest.MonkeyPatch, module: ModuleType, name: str, rival: Callable[[], object]) -> None:
    """Runs `rival` on another connection when the function is next called."""
    function = getattr(module, name)

    def interrupted(*args):
        monkeypatch.setattr(module, name, function)
        (outcome,) = together([rival])
        assert not isinstance(outcome, BaseException), outcome
        return function(*args)

    monkeypatch.setattr(module, name, interrupted)


def test_a_start_between_the_reads_of_a_claim_is_counted(tenant: Tenant, limit_to_three, monkeypatch):
    limit_to_three()
    f.submit_many(tenant, 5, fairness_key="k")
    first = f.claim_one(tenant)
    second_read = (key_gates, "counts_query") if f.rows_of("orbit_fairness_key") else (capacity, "from_gates")
    commit_before(monkeypatch, *second_read, lambda: f.start(tenant, first))

    assert len(f.claim_ids(tenant, limit=5)) == 2
    assert f.state(first) == "RUNNING"


@pytest.mark.parametrize("with_finish", [False, True])
def test_concurrent_claims_share_a_limit(tenant: Tenant, limit_to_three, monkeypatch, with_finish: bool):
    ending = f.running(tenant)
    if not with_finish:
        f.finish(ending)
    limit_to_three()
    f.submit_many(tenant, 5, fairness_key="k")
    f.submit(tenant, fairness_key="k", handler="other")
    commit_before(monkeypatch, reservation, "lock_tasks", lambda: f.claim_one(tenant, handlers=["other"]))

    if with_finish:
        _, outcome = run_cycle([f.report_of(ending)], f.order(tenant, limit=5))
    else:
        outcome = f.claim(tenant, limit=5)

    assert (len(outcome.offers), f.state(ending)) == (2, "SUCCEEDED")


def test_claims_of_different_queues_share_the_budget_of_their_application(tenant: Tenant, monkeypatch):
    f.set_quotas(tenant, start_rate=THREE_A_DAY)
    other = tenant.queue()
    f.submit_many(tenant, 5)
    f.submit(tenant, queue_id=other)
    commit_before(monkeypatch, reservation, "lock_tasks", lambda: f.run_one(tenant, queue_ids=[other]))

    assert len(f.claim_ids(tenant, limit=5)) == 2
