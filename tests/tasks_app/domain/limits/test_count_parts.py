"""Servers count tasks without waiting for each other, and counts and limits stay exact."""

import pytest
from django.db.models import Sum

from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.deletion import delete_queue
from tasks_app.domain.limits import count_parts
from tasks_app.domain.operators.rights import Operator, Right, change_quotas
from tasks_app.domain.upkeep import checks
from tasks_app.errors import ApplicationFull, FailedPrecondition, QueueFull, RevisionConflict
from tasks_app.models import Application, CountPart, Namespace, Node, Queue
from tests.support.domain.consistency import assert_sound
from tests.support.domain.observation import look_again
from tests.support.domain.servers import register_node, servers  # noqa: F401
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import await_lock_wait, beside, holding

pytestmark = pytest.mark.server_only("SQLite has one writer, and no parts")
EACH_OWNER = pytest.mark.parametrize(
    ("set_limits", "full"), [(f.change_queue, QueueFull), (f.set_quotas, ApplicationFull)], ids=["queue", "application"]
)


@pytest.fixture(autouse=True)
def first(servers):  # noqa: F811
    return servers[0]


@pytest.fixture
def second(servers):  # noqa: F811
    return servers[1]


def in_rows(tenant):
    """The counts without the parts. Those of the queue and of the application must agree."""
    (counts,) = {(row.unfinished, row.running) for row in (f.queue_row(tenant.queue_id), f.application_row(tenant))}
    return counts


def fold(server):
    f.execute("UPDATE orbit_queue SET parts_folded_at = parts_folded_at - 6000000")
    server.enter().upkeep.fold_due()


@pytest.mark.smoke
@pytest.mark.parametrize("held", ["accept", "claim", "finish"])
def test_a_task_is_accepted_claimed_and_finished_while_another_servers_transaction_is_open(
    tenant, points, second, held
):
    offer = f.running(tenant)
    if held == "claim":
        f.submit(tenant)
    actions = {"accept": lambda: f.submit(tenant), "claim": lambda: f.claim(tenant), "finish": lambda: f.finish(offer)}
    other, resume = points.pause(f"{held}.before_commit", actions[held])

    second.enter()
    f.finish(own := f.running(tenant))
    fold(second)

    assert (f.state(own), other.is_alive()) == ("SUCCEEDED", True)
    resume()
    other.result()
    assert_sound()


def test_a_limit_on_one_queue_does_not_hold_up_another(tenant, points):
    f.finish(f.running(tenant))
    limited = f.make_queue(tenant, max_unfinished=5)
    other, resume = points.pause("accept.before_commit", lambda: f.submit(tenant, queue_id=limited))

    with holding("orbit_queue", "queue_id = %s", [tenant.queue_id]):
        f.finish(own := f.running(tenant))

    assert (f.state(own), other.is_alive()) == ("SUCCEEDED", True)
    resume()
    other.result()


def test_a_change_of_quotas_that_conflicts_leaves_the_parts_open(tenant):
    f.submit_many(tenant, 3)
    outdated = Application.objects.get()
    outdated.max_running = 1
    operator = Operator("ada", frozenset({Right.SET_APPLICATION_QUOTAS.value}))

    with f.refused(RevisionConflict):
        change_quotas(operator, outdated, {"max_unfinished": 5})

    f.submit(tenant)
    assert (in_rows(tenant), Application.objects.get().unfinished) == ((0, 0), 4)
    assert_sound()


def test_every_kind_of_read_includes_the_parts(tenant, second):
    f.submit_many(tenant, 3)
    second.enter()
    f.finish(f.run_one(tenant))
    f.run_one(tenant)

    assert in_rows(tenant) == (0, 0)
    for model in (Queue, Application):
        assert list(model.objects.filter(unfinished=2).order_by("running").values_list("running")) == [(1,)]
        assert model.objects.aggregate(all=Sum("unfinished")) == {"all": 2}
    assert Namespace.objects.select_related("application").get().application.unfinished == 2
    seen = look_again()
    assert [(one.unfinished, one.running) for one in (*seen.queues, *seen.applications)] == [(2, 1), (2, 1)]
    assert not seen.drifts + seen.application_drifts
    assert_sound()


def test_a_command_ends_a_task_that_only_a_part_counts(tenant):
    task_id = f.submit(tenant)
    count_parts.this_process = count_parts.ProcessParts()

    f.cancel(tenant, task_id)

    assert Queue.objects.get().unfinished == 0


def test_a_fold_leaves_a_count_alone_that_a_locked_part_keeps_above_zero(tenant, first, second):
    f.submit_many(tenant, 3)
    second.enter()
    f.finish(f.run_one(tenant))

    with holding("orbit_count_part", "part_ref = %s", [CountPart.objects.get(writer=first.name).pk]):
        fold(second)
    assert (in_rows(tenant), Queue.objects.get().unfinished) == ((0, 0), 2)

    fold(second)
    assert (in_rows(tenant), Queue.objects.get().unfinished) == ((2, 0), 2)


@EACH_OWNER
def test_a_new_limit_waits_for_open_transactions_and_is_then_exact(tenant, points, first, second, set_limits, full):
    f.running(tenant)
    other, resume = points.pause("accept.before_commit", lambda: f.submit(tenant))
    second.enter()
    setter = beside(lambda: set_limits(tenant, max_unfinished=3, max_running=2))
    await_lock_wait()
    resume()
    other.result(), setter.result()

    first.enter()  # It still believes that it has a part.
    f.submit(tenant)
    with f.refused(full):
        f.submit(tenant)
    assert len(f.claim_ids(tenant, limit=5)) == 1
    first.upkeep.step()
    assert (in_rows(tenant), CountPart.objects.count()) == ((3, 2), 0)

    set_limits(tenant, max_unfinished=None, max_running=None)
    f.submit(tenant)
    first.upkeep.step()
    assert CountPart.objects.get().writer == first.name


def test_a_queue_is_not_deleted_while_a_server_accepts_a_task(tenant, points):
    other, resume = points.pause("accept.before_commit", lambda: f.submit(tenant))
    deleter = beside(lambda: delete_queue(tenant.principal, tenant.queue_id, actor=SYSTEM))
    await_lock_wait()
    resume()
    other.result()

    assert isinstance(deleter.outcome(), FailedPrecondition)


def test_the_parts_of_a_server_that_is_gone_are_closed(tenant, first, second):
    offer = f.running(tenant)
    Node.objects.filter(pk=first.name).update(heartbeat_at=1)

    second.enter().upkeep.step()

    assert (in_rows(tenant), CountPart.objects.count()) == ((1, 1), 0)
    first.enter()  # It was only silent, and still believes that it has a part.
    f.finish(offer)
    assert in_rows(tenant) == (0, 0)


def test_parts_need_another_server(tenant, first, second):
    run_transaction(lambda tx: count_parts.close(tx, [tenant.queue_id]))
    Node.objects.filter(pk=second.name).update(state="STOPPED")
    f.submit(tenant)

    first.upkeep.step()

    assert not CountPart.objects.exists()


def test_a_repair_corrects_a_wrong_part(tenant):
    f.submit(tenant)
    CountPart.objects.update(unfinished=4)

    repaired = [checks.repair(finding.drift, actor=SYSTEM) for finding in list(checks.counters())]

    assert (repaired, in_rows(tenant)) == ([True, True], (1, 0))
