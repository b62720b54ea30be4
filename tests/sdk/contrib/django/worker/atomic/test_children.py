"""What an atomic task or step publishes is submitted once, and only if its work commits."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from decimal import Decimal
from functools import partial
from unittest.mock import patch

import pytest
from django.contrib.auth.models import Group
from django.db import transaction

from orbit_sdk import App, Fail, OrbitClient, SubmitTask
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import CompletionRecord
from orbit_sdk.errors import PermissionDenied, QueueFull
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory, run_handler
from orbit_sdk.worker.outcomes import Died, Unknown
from orbit_sdk.worker.workflows.publishing import ChildPublisher
from tests.support.sdk.backend import settings_of
from tests.support.waiting import eventually

pytestmark = [pytest.mark.django_db, pytest.mark.each_engine]
receipts = []


@pytest.fixture
def orbit(settings):
    settings.TASKS = settings_of()
    receipts.clear()
    with patch.dict(OrbitBackend.known_tasks, clear=True), orbit_in_memory() as orbit:
        yield orbit


@pytest.fixture
def interrupt(monkeypatch):
    """Makes the next submission of a child raise an error, before or after Orbit has accepted it."""
    publish = ChildPublisher.publish

    def arrange(error, *, is_accepted=False):
        def interrupted(publisher, key, child):
            monkeypatch.setattr(ChildPublisher, "publish", publish)
            if is_accepted:
                publish(publisher, key, child)
            raise error

        monkeypatch.setattr(ChildPublisher, "publish", interrupted)

    return arrange


def send_receipt(amount: Decimal):
    receipts.append(amount)


def pay(context, then="returns"):
    Group.objects.create(name="payment")
    accepted = context.publish(task(send_receipt), [Decimal("1.10")])
    if then == "raises":
        raise Fail("DECLINED")
    return accepted.task_id


def pay_in_step(context, then="returns"):
    return context.using(atomic=True).step("pay", pay, context, then)


def as_task(**options):
    return task(atomic=True, takes_context=True, **options)(pay)


def as_step(**options):
    return task(steps=True, takes_context=True, **options)(pay_in_step)


def payments():
    return Group.objects.filter(name="payment").count()


def run_all(orbit):
    for _ in range(3):
        orbit.run_pending()
        orbit.advance(60)


@pytest.mark.smoke
@pytest.mark.parametrize("define", [as_task, as_step])
def test_work_that_is_rolled_back_has_no_child(orbit, define):
    define().enqueue("raises")

    run_all(orbit)

    assert (payments(), receipts) == (0, [])


@pytest.mark.parametrize("define", [as_task, as_step])
def test_work_that_commits_has_its_child_under_the_id_that_publish_returned(orbit, define):
    result = define().enqueue()

    run_all(orbit)

    parent = orbit.get_task(result.id)
    assert (payments(), receipts) == (1, [Decimal("1.10")])
    assert orbit.get_task(parent.result).parent_task_id == parent.task_id
    assert task(send_receipt).get_result(parent.result).status == "SUCCESSFUL"
    assert CompletionRecord.objects.get().children is None


@pytest.mark.parametrize("define", [as_task, as_step])
@pytest.mark.parametrize("is_accepted", [False, True])
def test_the_child_runs_once_if_the_worker_dies_after_the_commit(orbit, interrupt, define, is_accepted):
    result = define().enqueue()
    interrupt(Died("after the commit"), is_accepted=is_accepted)

    run_all(orbit)

    assert (orbit.get_task(result.id).state, payments(), len(receipts)) == ("SUCCEEDED", 1, 1)


@pytest.mark.parametrize("is_accepted", [False, True])
def test_the_child_runs_once_if_the_last_attempt_is_lost_after_the_commit(orbit, interrupt, is_accepted):
    result = as_task(retry=1, tags=["order:7"], fairness_key="acme", priority=50).enqueue()
    interrupt(Unknown("after the commit"), is_accepted=is_accepted)

    run_all(orbit)

    parent = orbit.get_task(result.id)
    child = orbit.get_task(parent.result)
    assert (parent.state, payments(), len(receipts)) == ("SUCCEEDED", 1, 1)
    assert (list(child.tags), child.fairness_key, child.priority) == (["order:7"], "acme", parent.priority)
    assert child.parent_task_id == parent.task_id


@pytest.mark.parametrize(("children", "state"), [(True, "CANCELED"), (False, "SUCCEEDED")])
def test_a_cancel_of_the_tree_reaches_the_child_that_an_inquiry_submits(orbit, monkeypatch, children, state):
    result = as_task(retry=1).enqueue()
    publish = ChildPublisher.publish

    def cancel_and_lose_the_attempt(publisher, key, child):
        monkeypatch.setattr(ChildPublisher, "publish", publish)
        result.cancel(children=children)
        raise Unknown("after the commit")

    monkeypatch.setattr(ChildPublisher, "publish", cancel_and_lose_the_attempt)

    run_all(orbit)

    parent = orbit.get_task(result.id)
    assert (parent.state, payments(), orbit.get_task(parent.result).state) == ("SUCCEEDED", 1, state)


@pytest.mark.parametrize("define", [as_task, as_step])
def test_a_full_queue_only_delays_the_child(orbit, interrupt, define):
    result = define(retry=1).enqueue()
    interrupt(QueueFull(code="QUEUE_FULL", status=429, message="full"))

    run_all(orbit)

    assert (orbit.get_task(result.id).state, payments(), len(receipts)) == ("SUCCEEDED", 1, 1)


def test_a_refused_child_is_submitted_again_before_the_task_succeeds(orbit, interrupt):
    result = as_task(retry=1).enqueue()
    interrupt(PermissionDenied(code="PERMISSION_DENIED", status=403, message="no"))

    run_all(orbit)

    assert (orbit.get_task(result.id).state, payments(), len(receipts)) == ("SUCCEEDED", 1, 1)


@pytest.mark.parametrize("options", [{"queue": "missing"}, {"priority": 99}, {"payload": object()}])
def test_an_invalid_child_is_refused_before_the_commit(options):
    orbit = InMemoryOrbit(queues=["default"])
    app = App(client=orbit)

    @app.task(atomic=True, retry=1)
    def publishes(ctx):
        Group.objects.create(name="payment")
        ctx.publish("receipt", **options)

    handle = publishes.delay()
    orbit.run_pending(app)

    assert (orbit.get_task(handle.id).state, payments()) == ("FAILED", 0)


def test_a_savepoint_and_a_pool_are_part_of_the_work():
    @App().task(atomic=True)
    def publishes(ctx):
        with suppress(LookupError), transaction.atomic():
            ctx.publish("undone")
            raise LookupError
        with ThreadPoolExecutor(1) as pool:
            pool.submit(ctx.publish, "kept").result()

    run = run_handler(publishes.handler(), {"args": [], "kwargs": {}})

    assert [child.handler for _, child in run.published] == ["kept"]


@pytest.mark.parametrize(("then", "count"), [("returns", 1), ("raises", 0)])
def test_the_immediate_backend_follows_the_same_rule(orbit, settings, then, count):
    settings.TASKS = settings_of("django.tasks.backends.immediate.ImmediateBackend")

    as_task().enqueue(then)

    assert (payments(), len(receipts)) == (count, count)


@pytest.mark.django_db(transaction=True)
def test_a_worker_submits_the_child_when_a_server_asks_whether_the_task_committed(orbit_server, interrupt):
    with OrbitClient.from_credentials_file(orbit_server.aged.path, url=orbit_server.url) as client:
        queue = client.create_queue("atomic-children").queue_id
        app = App(client=client)
        app.task(atomic=True, name="pay")(lambda ctx: ctx.publish("receipt").task_id)
        worker = app.worker(queues=[queue])
        interrupt(Unknown("after the commit"))
        task_id = client.submit_task("atomic-children", SubmitTask(queue, "pay", {"args": [], "kwargs": {}})).task_id

        with worker:
            eventually(lambda: client.get_task(task_id).ended)

        parent = client.get_task(task_id)
        child = client.get_task(parent.result)
        assert (parent.state, child.handler, child.parent_task_id) == ("SUCCEEDED", "receipt", task_id)


@pytest.mark.parametrize("define", [as_task, as_step])
def test_an_attempt_that_has_lost_its_lease_submits_its_child_with_the_parent(orbit, monkeypatch, define):
    result = define(retry=3).enqueue()
    publish, late = ChildPublisher.publish, []

    def die_and_keep_the_request(publisher, key, child):
        monkeypatch.setattr(ChildPublisher, "publish", publish)
        late.append(partial(publish, publisher, key, child))
        raise Died("after the commit")

    monkeypatch.setattr(ChildPublisher, "publish", die_and_keep_the_request)
    orbit.run_pending()
    assert orbit.get_task(result.id).state == "SCHEDULED"

    child_id = late[0]().task_id
    run_all(orbit)

    assert orbit.get_task(child_id).parent_task_id == orbit.get_task(result.id).task_id
    assert (payments(), len(receipts)) == (1, 1)
