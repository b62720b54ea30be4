"""Webhooks: who hears of an end, in which order, how often, and who does not hold up whom."""

import dataclasses
from collections.abc import Iterator
from ipaddress import ip_network
from typing import Any

import pytest

from examples.webhook_receiver import is_genuine
from tasks_app.contract.rulings import Report
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.reports import attention
from tasks_app.domain.webhooks import deliveries as webhook_deliveries
from tasks_app.domain.webhooks import webhooks
from tasks_app.domain.webhooks.deliveries import Deliveries, deliver, due, may_reach, signature
from tasks_app.domain.webhooks.webhooks import Subscription
from tasks_app.errors import FailedPrecondition, InvalidArgument, NotFound
from tasks_app.ids import new_id
from tasks_app.instants import from_datetime
from tasks_app.models import Webhook
from tests.support.api import Api
from tests.support.domain.webhooks import ANNA, deliver_due, end, make, time_passes
from tests.support.fixtures import RunningOrbit
from tests.support.in_turn import in_turn
from tests.support.receiver import Receiver
from tests.support.waiting import eventually
from tests.tasks_app import factories
from tests.tasks_app.factories import SECOND, Tenant, finish, make_tenant, now, rows_of, run_one, submit


@pytest.fixture(autouse=True)
def loopback_is_allowed(settings: Any) -> None:
    settings.ORBIT = dataclasses.replace(settings.ORBIT, webhook_networks=(ip_network("127.0.0.0/8"),))


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver() as one:
        yield one


@pytest.mark.smoke
def test_an_ending_is_delivered_once_signed_and_without_payload_or_result(tenant: Tenant, receiver: Receiver):
    hook = make(tenant, receiver.url)
    task_id = end(tenant, payload='{"secret": 1}')
    deliver_due()
    deliver_due()
    (got,) = receiver.got
    (event,) = rows_of("orbit_event", "type = 'SUCCEEDED'")
    assert got.headers["webhook-id"] == event.event_id
    assert is_genuine(hook.secret, got.headers, got.body)
    assert not is_genuine(webhooks.new_secret(), got.headers, got.body)
    assert not is_genuine(hook.secret, got.headers, got.body + b" ")
    data = got.document["data"]
    assert (got.document["type"], data["task_id"], data["queue"]) == ("task.succeeded", task_id, "main")
    assert set(data) == {
        "task_id", "state", "queue_id", "application", "namespace", "queue", "handler", "attempts", "error_code",
        "result_id",
    }  # fmt: skip


def test_a_late_message_about_an_unknown_task_has_the_facts_of_that_moment(tenant: Tenant, receiver: Receiver):
    make(tenant, receiver.url)
    task_id = submit(tenant)
    finish(run_one(tenant), Report.UNKNOWN, error_code="NO_REPLY")
    factories.reconcile(tenant, task_id, Decision.RETRY)
    finish(run_one(tenant))

    deliver_due()

    facts = [(body["data"]["attempts"], body["data"]["error_code"]) for body in receiver.bodies]
    assert facts == [(1, "NO_REPLY"), (2, None)]


def test_the_signature_is_that_of_the_specification():
    """The example of the libraries of standardwebhooks.com."""
    secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
    body = b'{"test": 2432232314}'
    expected = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="
    assert signature(secret, "msg_p5jXN8AQM9LWM0D4loKWxJek", 1614265330, body) == expected


def test_only_subscribed_events_are_delivered(tenant: Tenant, receiver: Receiver):
    end(tenant, Report.FAILED)  # before the webhook was made
    other = tenant.queue("other")
    make(tenant, receiver.url, states=("FAILED", "UNKNOWN"), queue_ids=[other])
    end(tenant, Report.FAILED)
    end(tenant, queue_id=other)
    failed = end(tenant, Report.FAILED, queue_id=other)
    end(make_tenant(), Report.FAILED)
    deliver_due()
    assert sent(receiver) == [failed]
    assert due() == []  # what it does not want is behind it as well


def test_an_unknown_outcome_is_delivered_and_then_the_decision(tenant: Tenant, receiver: Receiver):
    make(tenant, receiver.url)
    task_id = submit(tenant)
    factories.lose(run_one(tenant))
    factories.reconcile(tenant, task_id, Decision.SUCCEEDED)
    deliver_due()
    assert [body["type"] for body in receiver.bodies] == ["task.unknown", "task.succeeded"]


def test_a_failed_delivery_is_retried_with_growing_delays_and_nothing_overtakes_it(tenant: Tenant, receiver: Receiver):
    hook = make(tenant, receiver.url)
    tasks = [end(tenant) for _ in range(3)]
    receiver.answers = [204, 500, 302]
    deliver_due()
    assert deliver_due() == 0  # not before its time
    for _ in range(2):
        time_passes(3)
        deliver_due()
    assert sent(receiver) == [tasks[0], tasks[1], tasks[1], tasks[1], tasks[2]]
    assert len({got.headers["webhook-id"] for got in receiver.got}) == 3
    hook.refresh_from_db()
    assert (hook.failures, hook.failing_since) == (0, None)
    assert hook.recent.count('"answer": "204"') == 3


def test_the_longer_nobody_answers_the_longer_is_the_wait_up_to_five_minutes(tenant: Tenant, receiver: Receiver):
    hook = make(tenant, receiver.url)
    end(tenant)
    receiver.answers = [500] * 12
    at_least, at_most = [], []
    for _ in receiver.answers[:]:
        time_passes(600)
        before = now()
        deliver_due()
        hook.refresh_from_db()
        at_least.append(from_datetime(hook.next_at) - now())
        at_most.append(from_datetime(hook.next_at) - before)
    assert len(receiver.got) == 12
    assert at_least[0] < 2 * SECOND and 10 * SECOND < at_most[6]
    assert at_least[6] < at_most[11] and at_least[11] <= 360 * SECOND  # with jitter


def test_who_never_answers_is_shown_paused_after_three_days_and_resumed(tenant: Tenant, receiver: Receiver):
    hook = make(tenant, receiver.url)
    task_id = end(tenant)
    receiver.answers = [500, 500]
    deliver_due()
    assert attention.failing_webhooks().count == 0
    Webhook.objects.update(failing_since=now() - 3 * 24 * 3600 * SECOND - SECOND)
    assert attention.failing_webhooks().count == 1
    time_passes(2)
    deliver_due()
    hook.refresh_from_db()
    assert hook.paused_at is not None
    time_passes(600)
    assert due() == []
    webhooks.resume(ANNA, hook, skip=False)
    deliver_due()
    assert sent(receiver) == [task_id] * 3
    assert attention.failing_webhooks().count == 0


def test_gone_pauses_at_once_and_what_was_missed_can_be_skipped(tenant: Tenant, receiver: Receiver):
    hook = make(tenant, receiver.url)
    end(tenant)
    receiver.answers = [410]
    deliver_due()
    assert due() == []
    end(tenant)
    webhooks.resume(ANNA, hook, skip=True)
    later = end(tenant)
    deliver_due()
    assert sent(receiver)[1:] == [later]


def test_two_nodes_do_not_deliver_the_same_at_once(tenant: Tenant, receiver: Receiver):
    make(tenant, receiver.url)
    end(tenant)
    (first,), (second,) = due(), due()
    deliver(first)
    deliver(second)
    assert len(receiver.got) == 1


def test_a_node_that_was_away_for_long_writes_nothing_over_the_other(tenant: Tenant, receiver: Receiver, points: Any):
    """The first node sleeps after its request; the second takes the webhook over and goes further."""
    hook = make(tenant, receiver.url)
    end(tenant)

    def another_takes_over() -> None:
        end(tenant)
        time_passes(webhook_deliveries.LEASE_SECONDS)
        deliver_due()

    points.once("webhook.sent", another_takes_over)
    deliver_due()
    assert len(receiver.got) == 3  # the first one twice
    hook.refresh_from_db()
    assert '"answer": "204"' in hook.recent and due() == []


@pytest.mark.each_engine
def test_a_killed_node_loses_nothing(start_orbit_server: Any, receiver: Receiver):
    """kill -9 between the second answer and writing it down."""
    settings = {"ORBIT_WEBHOOK_NETWORKS": "127.0.0.0/8"}
    orbit: RunningOrbit = start_orbit_server(ORBIT_TEST_FAULT_POINT="webhook.sent:kill:2", **settings)
    code = (
        "from tasks_app.domain.webhooks import webhooks; from tasks_app.domain.operators.rights import *;"
        "from tasks_app.models import Namespace;"
        "webhooks.make(Operator('anna', frozenset({Right.MANAGE_WEBHOOKS.value})), Namespace.objects.get(name='aged')"
        f".namespace_id, webhooks.Subscription('shop', '{receiver.url}', ['CANCELED']), key='{'a' * 32}')"
    )
    orbit.command("shell", "-c", code)
    with Api(orbit.url, orbit.aged.token) as api:
        queue_id = str(api.make_queue()["queue_id"])
        tasks = [str(api.submit(queue_id, delay_ms=600_000).data["task"]["task_id"]) for _ in range(3)]
        for task_id in tasks:
            api.post(f"/v1/tasks/{task_id}:cancel", {"revision": "1", "reason": "no"}).expect(200)
    eventually(lambda: orbit.server.process.poll() is not None)
    orbit.command("shell", "-c", "from tasks_app.models import *; Webhook.objects.update(next_at=0)")  # time passes
    start_orbit_server(**settings)
    eventually(lambda: len(sent(receiver)) == 4)
    assert sent(receiver) == [tasks[0], tasks[1], tasks[1], tasks[2]]


def sent(receiver: Receiver) -> list[str]:
    return [body["data"]["task_id"] for body in receiver.bodies]


def test_a_target_that_never_answers_holds_up_no_other_tenant(tenant: Tenant, receiver: Receiver):
    """More silent webhooks than there are threads, all of one tenant."""
    healthy = make_tenant()
    with Receiver() as dead:
        dead.is_silent = True
        for _ in range(webhook_deliveries.THREADS + 2):
            make(tenant, dead.url)
        end(tenant)
        deliveries = Deliveries()

        def served() -> bool:
            deliveries.step()
            return True

        eventually(lambda: served() and len(dead.got) >= webhook_deliveries.THREADS * 3 // 4)
        make(healthy, receiver.url)
        task_id = end(healthy)
        eventually(lambda: served() and sent(receiver) == [task_id])
        assert len(dead.got) < webhook_deliveries.THREADS
    eventually(lambda: deliveries._pool.stats().running == 0)
    deliveries._pool.close(wait_seconds=10)


@pytest.mark.parametrize(
    "address",
    [
        *("10.1.2.3", "192.168.0.1", "169.254.169.254", "100.64.0.1", "0.0.0.0", "224.0.0.1"),  # noqa: S104
        *("::1", "fe80::1%eth0", "fd00::1", "::ffff:10.0.0.1", "64:ff9b::a00:1", "2002:a00:1::1"),
    ],
)
def test_private_addresses_are_refused(address: str):
    assert not may_reach(address)


def test_public_and_allowed_addresses_are_reached():
    assert may_reach("127.0.0.1") and may_reach("93.184.216.34") and may_reach("2606:2800:220:1::1")


def test_a_name_that_leads_inside_is_not_called(tenant: Tenant, receiver: Receiver, settings: Any):
    settings.ORBIT = dataclasses.replace(settings.ORBIT, webhook_networks=())
    hook = make(tenant, receiver.url.replace("127.0.0.1", "localhost"))
    delivery = webhooks.send_test(ANNA, hook)
    assert (delivery.answer, delivery.is_taken, receiver.got) == ("NOT_ALLOWED", False, [])


def test_a_rotated_secret_signs_alongside_the_old_one_for_a_day(tenant: Tenant, receiver: Receiver):
    hook = make(tenant, receiver.url)
    old, new = hook.secret, webhooks.rotate(ANNA, hook)
    hook.refresh_from_db()
    assert webhooks.send_test(ANNA, hook).is_taken
    Webhook.objects.update(old_secret_until=now() - SECOND)
    hook.refresh_from_db()
    webhooks.send_test(ANNA, hook)
    genuine = [[is_genuine(secret, got.headers, got.body) for secret in (old, new)] for got in receiver.got]
    assert genuine == [[True, True], [False, True]]


@in_turn(
    ("change", "field"),
    [
        ({"url": "ftp://example.com/"}, "url"),
        ({"url": "https://user:password@example.com/"}, "url"),
        ({"url": "https://example.com:port/"}, "url"),
        ({"name": ""}, "name"),
        ({"states": ("READY",)}, "states"),
        ({"states": ()}, "states"),
        ({"queue_ids": ("0" * 32,)}, "queue_ids"),
    ],
)
def test_what_cannot_be_a_webhook_is_refused(tenant: Tenant, change: dict[str, Any], field: str):
    wish = dataclasses.replace(Subscription("shop", "https://example.com/", ("FAILED",)), **change)
    with pytest.raises(InvalidArgument) as refused:
        webhooks.make(ANNA, tenant.namespace_id, wish, key=new_id(now()))
    assert refused.value.details[0]["field"] == field


def test_a_removed_webhook_is_not_found(tenant: Tenant):
    hook = make(tenant, "https://example.com/")
    webhooks.remove(ANNA, hook, reason="gone")
    with pytest.raises(NotFound):
        webhooks.pause(ANNA, hook, reason="no")


def test_a_namespace_has_only_so_many(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(webhooks, "WEBHOOKS_MAX", 1)
    make(tenant, "https://example.com/")
    with pytest.raises(FailedPrecondition):
        make(tenant, "https://example.com/")
