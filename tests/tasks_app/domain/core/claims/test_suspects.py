"""A task that kills its worker fails alone, and the tasks that were lost with it finish."""

from dataclasses import replace

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from tasks_app import ids
from tasks_app.contract.retries import RetryPolicy
from tasks_app.domain.core.claims import claims
from tasks_app.states import Lane, TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant


def retry(attempts: int) -> RetryPolicy:
    return replace(f.SAFE_AT_ONCE, max_attempts=attempts)


def kill_worker(tenant: Tenant) -> None:
    for offer in f.run_all(tenant, 10):
        f.lose(offer)


def end_delays(task_ids: list[str]) -> None:
    for task_id in task_ids:
        if f.row(task_id).lane == Lane.YIELDED:
            f.set_columns(task_id, visible_at=f.now())
    f.sweep()


@pytest.mark.parametrize(("of_culprit", "of_others"), [(3, 3), (10, 10), (2, 2), (10, 2), (2, 10)])
@pytest.mark.parametrize(
    ("policy", "keys"), [("AGED", {}), ("STRICT", {"resource_key": "r"}), ("AGED", {"fairness_key": "k"})]
)
@pytest.mark.usefixtures("database")
def test_only_the_culprit_fails(of_culprit: int, of_others: int, policy: str, keys: dict[str, str]):
    tenant = f.make_tenant(policy=policy, resource_limit=3)
    tasks = [f.submit(tenant, retry=retry(attempts), **keys) for attempts in (of_others, of_culprit, of_others)]

    while offers := f.run_all(tenant, 10):
        end = f.lose if tasks[1] in map(f.id_of, offers) else f.finish
        for offer in offers:
            end(offer)
        end_delays(tasks)

    assert list(map(f.state, tasks)) == [TaskState.SUCCEEDED, TaskState.FAILED, TaskState.SUCCEEDED]


def test_the_tasks_of_a_worker_that_was_killed_once_are_retried_together(tenant: Tenant):
    tasks = f.submit_many(tenant, 5, retry=retry(3))
    kill_worker(tenant)

    assert sorted(f.claim_ids(tenant, limit=10, starter=f.starter(tenant))) == sorted(tasks)


def test_other_tasks_fill_the_slots_beside_a_last_attempt(tenant: Tenant):
    suspects = f.submit_many(tenant, 5, retry=retry(2))
    kill_worker(tenant)
    others = f.submit_many(tenant, 2)

    first, *rest = f.claim_ids(tenant, limit=3)

    assert first in suspects
    assert sorted(rest) == sorted(others)


@pytest.mark.parametrize(
    ("policy", "fields"), [("AGED", {}), ("STRICT", {"priority": 1}), ("AGED", {"fairness_key": "k"})]
)
@pytest.mark.usefixtures("database")
def test_a_claim_for_one_slot_postpones_the_suspects_in_its_way_in_batches(policy: str, fields: dict[str, object]):
    tenant = f.make_tenant(policy=policy)
    suspects = [task for _ in range(3) for task in f.submit_many(tenant, 24, retry=retry(2), **fields)]
    while offers := f.run_all(tenant, 24):
        for offer in offers:
            f.expire_lease(offer)
    while f.rows_of("orbit_task", "state = 'RUNNING'"):
        f.sweep()
    f.claim_one(tenant)
    others = f.submit_many(tenant, 2, **fields)
    last = f.rows_of("orbit_task", "state = 'READY' AND losses = 1")[0].task_id
    f.set_columns(last, available_at=f.row(others[-1]).available_at + 1)

    with CaptureQueriesContext(connection) as queries:
        (claimed,) = f.claim_ids(tenant, limit=1)

    assert claimed in others
    assert len(queries) < len(suspects)
    assert f.row(last).lane == Lane.OPEN


@pytest.mark.parametrize("fields", [{}, {"fairness_key": "k"}])
def test_a_slow_claim_returns_what_it_has_and_later_claims_continue(tenant: Tenant, monkeypatch, fields):
    suspects = f.submit_many(tenant, 10, retry=retry(2), **fields)
    kill_worker(tenant)
    other = f.submit(tenant, **fields)
    monkeypatch.setattr(claims, "_RESERVATION_SHARE_MAX", 0)

    outcomes = [f.claim(tenant, limit=2) for _ in range(3)]

    (first,), second, third = ([offer.task.task_id for offer in outcome.offers] for outcome in outcomes)
    assert (first in suspects, second, third) == (True, [], [other])
    assert outcomes[0].may_have_more and outcomes[1].may_have_more


def test_a_suspect_in_another_queue_of_the_session_is_left_to_other_workers(tenant: Tenant):
    queue_ids = (tenant.queue_id, tenant.queue())
    tasks = [f.submit(tenant, queue_id=queue_id, retry=retry(2)) for queue_id in queue_ids]
    for queue_id in queue_ids:
        f.lose(f.run_one(tenant, queue_ids=[queue_id]))
    f.run_one(tenant)

    assert f.claim_ids(tenant, queue_ids=queue_ids) == []
    end_delays(tasks)
    assert f.claim_ids(tenant, queue_ids=queue_ids, session_id=ids.new_id(f.now())) == tasks[1:]
