"""`POST /v1/tasks:advance`: shortening the waits that workers have imposed."""

import pytest

from tests.tasks_app import factories as f

pytestmark = pytest.mark.each_engine
HOUR_US = 3_600_000_000


def waiting(tenant, *, postponed=True):
    offer = f.running(tenant)
    f.finish(offer, f.Report.WAITING, wait=f.Wait(f.now() + HOUR_US), postponed=postponed)
    return offer


def advance(caller, **members):
    return caller.post("/v1/tasks:advance", {"queue_ids": [caller.tenant.queue_id], "handler": "h", **members})


def are_near(*tasks):
    return [f.row(task).available_at < f.now() + HOUR_US / 2 for task in tasks]


def test_only_imposed_waits_of_the_own_handler_end(tenant, caller):
    foreign = f.make_tenant()
    kept = [waiting(tenant, postponed=False), f.submit(tenant, delay_ms=3_600_000), waiting(foreign)]
    imposed = waiting(tenant)

    assert advance(caller, handler="other").data == {"advanced": 0}
    assert advance(caller, queue_ids=[tenant.queue_id, foreign.queue_id]).data == {"advanced": 1}

    assert are_near(imposed, *kept) == [True, False, False, False]


def test_only_the_next_starts_are_filled_and_canceled_tasks_free_theirs(tenant, caller):
    first, *others = [waiting(tenant) for _ in range(4)]
    assert advance(caller, delay_ms=60_000).data == {"advanced": 0}
    assert [advance(caller, interval_ms=10_000).data["advanced"] for _ in range(2)] == [2, 0]
    assert are_near(*others) == [True, False, False]

    f.cancel(tenant, first)
    advance(caller, interval_ms=10_000)

    assert are_near(*others) == [True, True, False]


def test_a_negative_time_is_refused(caller):
    assert advance(caller, interval_ms=-1).expect(400).fields == ["interval_ms"]
