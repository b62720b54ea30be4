"""What a subscription may read, and what it costs."""

import asyncio
import json

import pytest

from orbit_project.serving.admission.throttle import Throttle
from orbit_project.serving.subscriptions.subscribers import Subscribers
from orbit_project.serving.subscriptions.subscription import Subscription
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.tenants.credentials import issue_credential
from tasks_app.errors import PermissionDenied
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.runtime.overload import Load
from tasks_app.runtime.threads import BoundedPool
from tests.tasks_app.factories import make_queue, submit
from workers_app.hint_relay import HintRelay


def token_for_first_queue(tenant, *actions: str) -> str:
    wanted = {"namespace_id": tenant.namespace_id, "actions": actions, "queue_ids": [tenant.queue_id]}
    return run_transaction(lambda tx: issue_credential(tx, **wanted, actor=SYSTEM)).token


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

    messages = Subscription(token_for_first_queue(tenant, "tasks:read"), "").read(with_depths=True)

    assert [json.loads(message)["data"]["task_id"] for message in messages] == [visible]


def test_an_unchanged_depth_is_sent_once(tenant):
    subscription = Subscription(tenant.token, f"depth={tenant.queue_id}")

    assert [len(subscription.read(with_depths=True)) for _ in range(2)] == [1, 0]


def test_a_node_without_subscribers_starts_no_work():
    async def tasks_after_a_commit():
        relay = HintRelay()
        await Subscribers(BoundedPool("unused", threads=1, waiting_max=0), relay, Throttle(Load())).start()
        relay.dispatch(Hint(HintKind.TASK_CHANGED, namespace_id="n"))
        return asyncio.all_tasks() - {asyncio.current_task()}

    assert asyncio.run(tasks_after_a_commit()) == set()
