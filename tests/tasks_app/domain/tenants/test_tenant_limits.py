"""Limits on what a tenant can create: queues, plans, plan versions, signals and names in metrics."""

import json
from collections import Counter
from functools import partial
from typing import Any

import pytest

from tasks_app import limits
from tasks_app.databases.transactions import reading
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.plans import plans
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.applications import set_namespace_limits
from tasks_app.domain.upkeep import observation
from tasks_app.domain.webhooks import webhooks
from tasks_app.domain.workflows import step_totals, steps
from tasks_app.errors import AlreadyExists, FailedPrecondition
from tasks_app.ids import new_id
from tasks_app.limits import KIB
from tasks_app.models import Plan, Queue, Webhook
from tasks_app.rules.attempt_items import Answer, StepEvent, StepItem
from tasks_app.states import TaskState
from tests.support.domain.observation import look_again, queue_with
from tests.support.domain.plans import definition, make
from tests.support.domain.webhooks import ANNA
from tests.support.domain.webhooks import make as make_webhook
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import Tenant


def create_queue(tenant: Tenant, name: str) -> Queue:
    return queues.create(tenant.principal, queues.QueueSettings(name), actor=SYSTEM)


def text_of(size: int) -> str:
    return json.dumps("x" * (size - 2))


def limits_named(answers: list[Any]) -> list[tuple[str, int]]:
    """The limit that each refusal names, with its maximum."""
    refusals = [answer for answer in answers if isinstance(answer, BaseException)]
    assert all(isinstance(refusal, FailedPrecondition) for refusal in refusals), refusals
    return [(refusal.details[0]["field"], refusal.details[0]["maximum"]) for refusal in refusals]


def test_concurrent_calls_do_not_pass_the_limit_of_queues(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(limits, "NAMESPACE_QUEUES_MAX", 3)
    answers = together([partial(create_queue, tenant, name) for name in "abcdef"])
    assert limits_named(answers) == [("queues", 3)] * 4
    assert Queue.objects.filter(namespace_id=tenant.namespace_id).count() == 3
    assert create_queue(f.make_tenant(), "a").name == "a"


def test_a_namespace_over_the_limit_of_queues_keeps_working(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(limits, "NAMESPACE_QUEUES_MAX", 1)
    tenant.queue()
    with f.refused(FailedPrecondition, match="2 queues and the limit is 1"):
        create_queue(tenant, "new")
    with f.refused(AlreadyExists):
        create_queue(tenant, "main")
    f.change_queue(tenant, max_running=5)
    assert f.finish(f.running(tenant)).state is TaskState.SUCCEEDED
    f.pause(tenant)
    assert f.queue_row(tenant.queue_id).paused


def test_concurrent_calls_do_not_pass_the_limit_of_plan_versions(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(limits, "PLAN_VERSIONS_MAX", 3)
    plan_id = make(tenant).plan_id
    answers = together([partial(plans.add_version, tenant.principal, plan_id, definition(tenant), actor=SYSTEM)] * 5)
    assert limits_named(answers) == [("versions", 3)] * 3
    paused = plans.pause(tenant.principal, plan_id, note=None, actor=SYSTEM).plan
    activated = plans.activate(tenant.principal, plan_id, version=3, revision=paused.revision, actor=SYSTEM).plan
    assert (activated.versions, activated.active_version) == (3, 3)


def test_paused_plans_limit_new_plans_but_never_a_pause(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(limits, "PAUSED_PLANS_MAX", 2)
    monkeypatch.setattr(limits, "PAUSED_PLANS_PER_PLAN", 0)
    set_namespace_limits(tenant.namespace_id, {"max_plans": 10}, actor=SYSTEM)
    for plan in [make(tenant, name) for name in "abc"]:
        plans.pause(tenant.principal, plan.plan_id, note=None, actor=SYSTEM)
    with f.refused(FailedPrecondition) as refusal:
        make(tenant, "d")
    assert refusal.value.details == [{"field": "paused_plans", "reason": "is reached", "maximum": 2, "current": 3}]
    assert plans.add_version(tenant.principal, plan.plan_id, definition(tenant), actor=SYSTEM).version == 2
    assert not plans.resume(tenant.principal, plan.plan_id, note=None, actor=SYSTEM).plan.paused


@pytest.mark.parametrize("raised_to", [2, None])
def test_raising_max_plans_allows_more_paused_plans(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch, raised_to: int | None
):
    monkeypatch.setattr(limits, "PAUSED_PLANS_MAX", 1)
    monkeypatch.setattr(limits, "PAUSED_PLANS_PER_PLAN", 1)
    set_namespace_limits(tenant.namespace_id, {"max_plans": 1}, actor=SYSTEM)
    plans.pause(tenant.principal, make(tenant, "a").plan_id, note=None, actor=SYSTEM)
    with f.refused(FailedPrecondition, match="1 paused plans"):
        make(tenant, "b")
    set_namespace_limits(tenant.namespace_id, {"max_plans": raised_to}, actor=SYSTEM)
    assert make(tenant, "b").name == "b"


def test_concurrent_creates_of_the_last_plan_all_learn_its_id(tenant: Tenant):
    set_namespace_limits(tenant.namespace_id, {"max_plans": 1}, actor=SYSTEM)
    answers = together([partial(make, tenant)] * 6)
    assert Counter(map(type, answers)) == {Plan: 1, AlreadyExists: 5}


def test_signals_at_their_limit_block_neither_steps_nor_the_awaited_signal(
    tenant: Tenant, running: Offer, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("tasks_app.contract.limits.SIGNALS_MAX", 3)
    monkeypatch.setattr(steps, "UNPAGED_STEPS_MAX", 3)
    answers = together([partial(f.signal, tenant, running, name) for name in "abcde"])
    assert limits_named(answers) == [("signals", 3)] * 2
    assert [f.step(running, name).answer for name in "wxyz"] == [Answer.RECORDED] * 3 + [Answer.INVALID]
    f.wait(running, "approved")
    f.signal(tenant, running, "approved")
    assert f.state(running) is TaskState.READY


def test_large_signals_leave_the_whole_step_budget_and_room_for_the_awaited_signal(tenant: Tenant, running: Offer):
    for name in "abcde":
        f.signal(tenant, running, name, text_of(64 * KIB - 100))
    with f.refused(FailedPrecondition, match=f"limit of {limits.SIGNALS_BYTES_MAX} bytes"):
        f.signal(tenant, running, "f", text_of(KIB))
    result = text_of(limits.UNPAGED_STEP_RESULTS_BYTES_MAX // limits.UNPAGED_STEPS_MAX)
    items = [
        StepItem(f.held(running), f"{number}", StepEvent.DONE, result) for number in range(limits.UNPAGED_STEPS_MAX)
    ]
    assert {one.answer for one in steps.record(items)} == {Answer.RECORDED}
    f.wait(running, "approved")
    f.signal(tenant, running, "approved", text_of(60 * KIB))
    assert f.state(running) is TaskState.READY


def test_the_result_of_an_open_step_must_fit_into_a_frame_with_the_signals(
    tenant: Tenant, running: Offer, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("tasks_app.domain.workflows.step_totals.UNPAGED_BYTES_MAX", 2000)
    f.signal(tenant, running, "a", text_of(1000))
    f.step(running, "charge", StepEvent.BEGUN)
    assert f.step(running, "charge", StepEvent.DONE, text_of(1000)).code == "STEP_LIMIT"
    assert f.step(running, "charge", StepEvent.DONE, text_of(500)).answer is Answer.RECORDED


def test_the_size_of_a_signal_includes_the_escapes_in_its_name(tenant: Tenant, running: Offer):
    name = '"\\订单😀\\"'
    f.signal(tenant, running, name, "12")
    name_bytes = len(json.dumps(f"signal:{name}", ensure_ascii=False).encode()) - len('""')
    with reading() as tx:
        ((stored,),) = tx.rows(f"SELECT {step_totals.entry_bytes_sql(tx)} FROM orbit_step")
    assert stored == limits.step_entry_bytes(f"signal:{name}", 2) == name_bytes + 2 + 64


def test_an_application_with_many_queues_does_not_displace_others_from_the_metrics(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(observation, "QUEUES_NAMED", 4)
    monkeypatch.setattr(observation, "QUEUES_MAX", 6)
    large = [queue_with(tenant, size) for size in range(9, 2, -1)]
    quiet = f.make_tenant()
    small = [queue_with(quiet, size) for size in (2, 2, 1)]
    found = look_again()
    named = {queue.queue_id: queue.unfinished for queue in found.queues}
    assert named == {large[0]: 9, large[1]: 8, small[0]: 2, small[1]: 2, "": 7 + 1}
    assert found.left_out == 4


def test_an_application_gets_the_names_that_no_other_needs(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(observation, "QUEUES_NAMED", 4)
    busy = [queue_with(tenant, size) for size in (4, 3, 2, 1)]
    idle = f.make_tenant().queue_id
    assert {queue.queue_id for queue in look_again().queues} == {*busy[:3], idle, ""}


def test_concurrent_calls_do_not_pass_the_limit_of_webhooks(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(webhooks, "WEBHOOKS_MAX", 2)
    answers = together([partial(make_webhook, tenant, "https://example.com/")] * 6)
    assert Counter(map(type, answers)) == {Webhook: 2, FailedPrecondition: 4}


def test_a_webhook_form_sent_many_times_at_once_makes_one_webhook(tenant: Tenant):
    wanted, key = webhooks.Subscription("shop", "https://example.com/", ("FAILED",)), new_id(f.now())
    namespace_ids = [tenant.namespace_id, f.make_tenant().namespace_id] * 3
    answers = together([partial(webhooks.make, ANNA, one, wanted, key=key) for one in namespace_ids])
    assert Counter(map(type, answers)) == {str: 1, AlreadyExists: 5}
