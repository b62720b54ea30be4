"""What a subscription may read, and what it costs."""

import asyncio
import json

import pytest

from orbit_project.serving.admission import Throttle
from orbit_project.serving.subscriptions import subscribers
from orbit_project.serving.subscriptions import subscription as subscription_module
from orbit_project.serving.subscriptions.subscribers import Subscribers
from orbit_project.serving.subscriptions.subscription import Subscription
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.tenants.credentials import issue_credential
from tasks_app.errors import PermissionDenied, Unauthenticated
from tasks_app.models import Credential
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.runtime.overload import Load
from tasks_app.runtime.threads import BoundedPool
from tests.support.domain.query_costs import statements
from tests.tasks_app.factories import make_queue, now, submit
from workers_app.hint_relay import HintRelay


def token_for_first_queue(tenant, *actions: str) -> str:
    wanted = {"namespace_id": tenant.namespace_id, "actions": actions, "queue_ids": [tenant.queue_id]}
    return run_transaction(lambda tx: issue_credential(tx, **wanted, actor=SYSTEM)).token


def read(subscription):
    return subscribers.read_for_group([subscription])[subscription]


def test_each_kind_of_message_needs_its_permission(tenant):
    for actions, query, missing in [
        (["queues:read"], "", "tasks:read"),
        (["tasks:read"], "operations=true", "operations:read"),
        (["tasks:read"], f"depth={tenant.queue_id}", "queues:read"),
        (["tasks:read", "queues:read"], f"depth={make_queue(tenant)}", "scope"),
    ]:
        with pytest.raises(PermissionDenied, match=missing):
            Subscription(token_for_first_queue(tenant, *actions), query)


def test_events_outside_the_scope_are_not_sent(tenant):
    submit(tenant, queue_id=make_queue(tenant))
    visible = submit(tenant)

    messages = read(Subscription(token_for_first_queue(tenant, "tasks:read"), ""))

    assert [json.loads(message)["data"]["task_id"] for message in messages] == [visible]


def test_an_unchanged_depth_is_sent_once(tenant):
    subscription = Subscription(tenant.token, f"depth={tenant.queue_id}")

    assert [len(read(subscription)) for _ in range(2)] == [1, 0]


def caught_up(token: str, query: str = "") -> Subscription:
    subscription = Subscription(token, query)
    read(subscription)
    return subscription


def task_ids(messages: list[str]) -> list[str]:
    return [json.loads(message)["data"]["task_id"] for message in messages]


@pytest.mark.each_engine
def test_a_shared_read_respects_each_place_scope_and_revocation(tenant):
    early = caught_up(tenant.token)
    first = submit(tenant)
    late = caught_up(tenant.token)
    confined, revoked = (caught_up(token_for_first_queue(tenant, "tasks:read")) for _ in range(2))
    Credential.objects.filter(pk=revoked.principal.credential_id).update(revoked_at=now())
    outside, inside = submit(tenant, queue_id=make_queue(tenant)), submit(tenant)

    outcomes = subscribers.read_for_group([revoked, confined, late, early])

    assert task_ids(outcomes[early]) == [first, outside, inside]
    assert task_ids(outcomes[late]) == [outside, inside]
    assert task_ids(outcomes[confined]) == [inside]
    assert isinstance(outcomes[revoked], Unauthenticated)


def test_a_member_that_is_a_page_behind_makes_no_other_repeat_or_miss_an_event(tenant, monkeypatch):
    slow = caught_up(tenant.token)
    old = [submit(tenant) for _ in range(3)]
    quick = caught_up(tenant.token)
    new = submit(tenant)
    for module in (subscribers, subscription_module):
        monkeypatch.setattr(module, "PAGE_LIMIT_MAX", 2)

    outcomes = subscribers.read_for_group([slow, quick])

    assert subscribers.group_key(slow) != subscribers.group_key(quick)
    assert task_ids(outcomes[slow] + read(slow)) == [*old, new]
    assert task_ids(outcomes[quick] + read(quick)) == [new]


def test_subscribers_who_are_up_to_date_cost_the_statements_of_one(tenant):
    group = [caught_up(token_for_first_queue(tenant, "tasks:read")) for _ in range(20)]
    counts = []
    for members in (group[:1], group):
        submit(tenant)
        with statements() as seen:
            subscribers.read_for_group(members)
        counts.append(len(seen))

    assert counts[1] <= counts[0]


def test_subscribers_who_ask_together_share_a_read_that_survives_a_disconnection(tenant, monkeypatch):
    group, reads = [caught_up(tenant.token) for _ in range(5)], []

    def read_nothing(members):
        reads.append(len(members))
        return {member: [] for member in members}

    async def read_together():
        subscribers = Subscribers(BoundedPool("reads", threads=1, waiting_max=5), HintRelay(), Throttle(Load()))
        first, *others = [asyncio.create_task(subscribers.read(member)) for member in group]
        await asyncio.sleep(0)
        first.cancel()
        return await asyncio.gather(*others)

    monkeypatch.setattr(subscribers, "read_for_group", read_nothing)

    assert (asyncio.run(read_together()), reads) == ([[]] * 4, [5])


def test_a_subscriber_that_declines_events_reads_none(tenant):
    submit(tenant)
    subscription = Subscription(tenant.token, "events=false")

    with statements() as seen:
        assert read(subscription) == []

    assert [sql for sql, _ in seen if "orbit_event" in sql] == []


def test_a_node_without_subscribers_starts_no_work():
    async def tasks_after_a_commit():
        relay = HintRelay()
        await Subscribers(BoundedPool("unused", threads=1, waiting_max=0), relay, Throttle(Load())).start()
        relay.dispatch(Hint(HintKind.TASK_CHANGED, namespace_id="n"))
        return asyncio.all_tasks() - {asyncio.current_task()}

    assert asyncio.run(tasks_after_a_commit()) == set()
