"""The tasks of a paused handler do not start, are in nobody's way, and raise no alarm."""

from dataclasses import replace

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core.claims import claims
from tasks_app.domain.queries import wait_reasons
from tasks_app.domain.queries.wait_reasons import Reason, Waiting, explain
from tasks_app.domain.reports import attention, statistics
from tasks_app.domain.tenants import handlers
from tasks_app.models import AuditEntry, Handler
from tasks_app.rules.attempt_items import Answer
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import Tenant
from workers_app.connected_workers import stranded

FEW = ["h", "other"]
MANY = [*FEW, "a", "b", "c"]  # a claim first looks for the handlers that have work
KEYS = [{}, {"resource_key": "r"}, {"fairness_key": "k"}, {"resource_key": "r", "fairness_key": "k"}]


def pause(tenant: Tenant) -> None:
    handlers.pause(tenant.principal, "h", reason="a bug", actor=SYSTEM)


@pytest.mark.smoke
@pytest.mark.parametrize("policy", ["AGED", "STRICT"])
@in_turn(("served", "keys"), [(served, keys) for served in (FEW, MANY) for keys in KEYS])
def test_other_handlers_pass_its_tasks_until_it_is_resumed(database: None, policy: str, served, keys):
    tenant = f.make_tenant(policy=policy)
    first = f.submit(tenant, **keys)
    f.submit_many(tenant, 2, **keys)
    pause(tenant)
    for other in [f.submit(tenant, handler="other", **keys) for _ in range(2)]:
        offer = f.run_one(tenant, handlers=served)
        assert f.id_of(offer) == other
        f.finish(offer)
    idle = f.claim(tenant, handlers=served, limit=5)
    assert (idle.offers, idle.may_have_more, idle.retry_at) == ((), False, None)

    handlers.resume(tenant.principal, "h", actor=SYSTEM)

    assert f.id_of(f.run_one(tenant, handlers=served)) == first


def test_it_covers_new_versions_and_every_queue_but_no_other_namespace(tenant: Tenant):
    f.submit(tenant)
    pause(tenant)
    queue_id = f.make_queue(tenant)
    f.submit(tenant, handler_version="2", queue_id=queue_id)
    order = f.order(tenant, queue_ids=[queue_id])
    every_version = frozenset(Handler.objects.filter(namespace_id=tenant.namespace_id).values_list("pk", flat=True))
    assert claims.claim(replace(order, claimant=replace(order.claimant, handler_refs=every_version))).offers == ()
    assert f.row(f.running(f.make_tenant())).state == "RUNNING"


def test_a_reservation_is_refused_and_gives_up_its_resource_key(tenant: Tenant):
    running, reserved = f.running(tenant), f.reserved(tenant, resource_key="r")
    f.submit(tenant, handler="other")
    beside = f.claim_one(tenant, handlers=FEW)
    behind = f.submit(tenant, handler="other", resource_key="r")
    pause(tenant)

    assert [one.answer for one in f.start_all(tenant, [reserved, beside])] == [Answer.LIMITED, Answer.STARTED]

    assert (f.row(reserved).state, f.row(reserved).attempts) == ("READY", 0)
    assert f.claim_ids(tenant, handlers=FEW, limit=5) == [behind]
    f.finish(running)
    assert f.row(running).state == "SUCCEEDED"


@in_turn("served", [FEW, MANY])
def test_a_pause_adds_no_statement_to_a_claim_and_its_start(database: None, served):
    tenant = f.make_tenant()
    f.submit_many(tenant, 3, handler="other")
    f.submit(tenant)
    f.run_one(tenant, handlers=served)

    def statements() -> int:
        with CaptureQueriesContext(connection) as sent:
            f.run_one(tenant, handlers=served)
        return len(sent)

    before = statements()
    pause(tenant)
    assert 0 < statements() <= before


def test_its_tasks_say_why_they_wait_and_are_ahead_of_nobody(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(wait_reasons, "_workers_of", None)
    held, other = f.submit(tenant), f.submit(tenant, handler="other")
    pause(tenant)
    assert explain(held) == Waiting(Reason.HANDLER_PAUSED, {"handler": "h", "pause_reason": "a bug"})
    assert explain(other).detail["ahead"] == 0


@pytest.mark.parametrize("policy", ["AGED", "STRICT"])
@pytest.mark.parametrize("key", [None, "open"])
def test_only_the_tasks_of_other_handlers_starve(database: None, policy: str, key: str | None):
    tenant = f.make_tenant(policy=policy)

    def starving() -> list[int]:
        found = list(statistics.of_queue(tenant.principal, tenant.queue_id).starving_priorities)
        assert attention.starving().count == len(found)
        return found

    for priority in (0, 3):
        f.due(f.submit(tenant, priority=priority), seconds_ago=7200)
    pause(tenant)
    assert starving() == [] and stranded().count == 0
    other = f.submit(tenant, handler="other", priority=3, fairness_key=key)
    if key is not None:
        f.due(f.submit(tenant, handler="other", priority=3, fairness_key="held"), seconds_ago=7200)
        f.set_key(tenant, "held", paused=True)
    assert starving() == []
    f.due(other, seconds_ago=3600)
    assert starving() == [3]


def test_concurrent_pauses_are_one(tenant: Tenant):
    f.submit(tenant)
    assert together([lambda: pause(tenant)] * 4) == [None] * 4
    assert AuditEntry.objects.filter(action="handler.pause").count() == 1
