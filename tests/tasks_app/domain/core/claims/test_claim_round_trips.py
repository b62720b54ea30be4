"""A claim's round trips do not grow with handlers, queues, keys or other claims, and its order stays the same."""

from contextlib import contextmanager

import pytest
from django.db import connection

from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.core.claims import claims, first_read, reservation
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.domain.core.records import rows
from tasks_app.domain.core.submission import registry
from tests.support.domain.claims import race_after
from tests.support.domain.query_costs import BACKLOG, assert_not_more, work_of
from tests.support.domain.table_statistics import misleading_statistics  # noqa: F401
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import holding
from workers_app.claiming.tier_shares import Allocation

pytestmark = pytest.mark.usefixtures("database")
SERVER = pytest.mark.server_only("SQLite runs one claim at a time")
HANDLERS = [f"h{number}" for number in range(30)]
POLICIES = pytest.mark.parametrize("policy", ["AGED", "STRICT"])


def counted(action):
    """Returns the result, and the round trips up to the last lock of candidates. The writes follow those."""
    packets = []

    def record(execute, sql, *rest):
        packets.append(sql)
        return execute(sql, *rest)

    with connection.execute_wrapper(record):
        result = action()
    return result, max(number for number, sql in enumerate(packets, 1) if "payload_version" in sql)


def claim(tenant, **options):
    order = f.order(tenant, handlers=HANDLERS, **options)
    outcome, trips = counted(lambda: claims.claim(order))
    return list(map(f.id_of, outcome.offers)), trips


def fill(tenant, count, *, handlers=30, keys=0, **fields):
    registry.handler_refs(tenant.namespace_id, [(name, "1") for name in HANDLERS])
    tasks = [
        {"handler": HANDLERS[number % handlers], "fairness_key": f"k{number % keys:03}" if keys else None, **fields}
        for number in range(count)
    ]
    return sorted(f.submit_together(tenant, *tasks))


@contextmanager
def held(task_ids):
    """Locks the tasks as unfinished claims do. One statement for all could lock other rows too."""
    with holding("orbit_task", "task_id = %s", task_ids[:1]) as other, other.cursor() as cursor:
        for task_id in task_ids:
            cursor.execute("SELECT 1 FROM orbit_task WHERE task_id = %s FOR UPDATE", [task_id])
        yield


@POLICIES
@pytest.mark.parametrize("keys", [0, 20])
def test_thirty_handlers_take_the_round_trips_of_one(policy, keys):
    one, many = f.make_tenant(policy=policy), f.make_tenant(policy=policy)
    fill(one, 60, handlers=1, keys=keys)
    fill(many, 60, keys=keys)
    claimed, trips = claim(many, limit=10)
    assert len(claimed) == 10
    assert trips <= claim(one, limit=10)[1]


def test_five_queues_take_the_round_trips_of_one(strict_tenant):
    queues = [strict_tenant.queue() for _ in range(5)]
    tasks = [fill(strict_tenant, 30, queue_id=queue_id, priority=number) for number, queue_id in enumerate(queues)]
    claimed, trips = claim(strict_tenant, limit=10, queue_ids=queues)
    assert claimed == tasks[-1][:10]
    assert trips <= claim(strict_tenant, limit=10, queue_ids=queues[:1])[1]


@SERVER
@pytest.mark.parametrize("key_max_running", [None, 50])
def test_five_queues_with_keys_take_the_round_trips_of_one(strict_tenant, key_max_running):
    if not connection.sends_batches:
        pytest.skip("psycopg2 sends each statement by itself")
    queues = [f.make_queue(strict_tenant, key_max_running=key_max_running) for _ in range(5)]
    tasks = [fill(strict_tenant, 30, keys=5, queue_id=one, priority=number) for number, one in enumerate(queues)]
    claimed, trips = claim(strict_tenant, limit=10, queue_ids=queues)
    assert sorted(claimed) == tasks[-1][:10]
    assert trips <= claim(strict_tenant, limit=10, queue_ids=queues[:1])[1]


@SERVER
@pytest.mark.parametrize(("handlers", "trips_max"), [(1, 2), (30, 3)])
def test_a_cycle_reads_the_index_while_it_locks_its_finishes(tenant, handlers, trips_max):
    report = f.report_of(f.running(tenant))
    tasks = fill(tenant, 30, handlers=handlers)
    order = f.order(tenant, handlers=HANDLERS[:handlers], limit=5)
    cycle, trips = counted(lambda: run_cycle([report], order))
    assert list(map(f.id_of, cycle.claimed.offers)) == tasks[:5]
    assert trips <= trips_max + (0 if connection.sends_batches else 2)


@SERVER
@POLICIES
@pytest.mark.parametrize("keys", [0, 1, 5, 90])
def test_only_the_first_collision_with_other_claims_takes_another_read(policy, keys):
    tenant = f.make_tenant(policy=policy)
    tasks = fill(tenant, 90, keys=keys)
    alone, trips_alone = claim(tenant, limit=5)
    waiting = [task_id for task_id in tasks if task_id not in alone]
    with held(waiting[:60]):
        (first, first_trips), (second, second_trips) = claim(tenant, limit=5), claim(tenant, limit=5)
    assert (sorted(first), sorted(second)) == (waiting[60:65], waiting[65:70])
    # Keys that run out of spares cost a read. Without batches, each read of their tasks may take two statements.
    slack = 0 if keys < 90 else 1 if connection.sends_batches else 3
    assert first_trips < 2 * trips_alone + slack
    assert second_trips <= trips_alone + slack


@SERVER
def test_a_claim_locks_neither_unused_spares_nor_tasks_that_were_taken_since_its_read(tenant, monkeypatch):
    tasks = fill(tenant, 20)
    with held(tasks[:4]):
        claim(tenant, limit=2)
    probes = []

    def unlocked():
        return set(run_transaction(lambda tx: rows.lock(tx, tasks, skip_locked=True)))

    def rival():
        claim(tenant, limit=4)
        probes.append(race_after(monkeypatch, reservation, "lock_tasks", unlocked))

    race_after(monkeypatch, first_read, "read_with_capacity", rival)
    assert claim(tenant, limit=2)[0] == tasks[6:8]
    assert probes == [[{*tasks[:6], *tasks[8:]}]]


@SERVER
@pytest.mark.parametrize("keys", [0, 1])
@pytest.mark.parametrize("urgent_limit", [0, 1, 3])
def test_held_tasks_are_replaced_by_priority_within_the_urgent_slots(strict_tenant, urgent_limit, keys):
    queues = [strict_tenant.queue_id, strict_tenant.queue()]
    normal = fill(strict_tenant, 20, keys=keys)
    fill(strict_tenant, 5, priority=3, keys=keys)
    urgent = fill(strict_tenant, 100, priority=9, queue_id=queues[1], keys=keys)
    with held(urgent[:95] + normal[:10]):
        claimed, _ = claim(strict_tenant, limit=3, urgent_limit=urgent_limit, queue_ids=queues)
    assert sorted(claimed) == sorted(urgent[95:][:urgent_limit] + normal[10:][: 3 - urgent_limit])


@SERVER
def test_a_flooding_key_is_found_behind_held_keys_and_before_a_lower_priority(strict_tenant):
    fill(strict_tenant, 5, keys=1)
    small = fill(strict_tenant, 60, keys=60, handlers=1, priority=5)
    flood = fill(strict_tenant, 50, handlers=1, priority=5, fairness_key="flood")
    with held(small + flood[:45]):
        assert claim(strict_tenant, limit=2)[0] == flood[45:47]


@SERVER
def test_queues_keep_their_weights_behind_held_tasks(strict_tenant):
    queues = [strict_tenant.queue_id, strict_tenant.queue()]
    f.change_queue(strict_tenant, weight=3)
    heavy, light = (fill(strict_tenant, 30, queue_id=queue_id) for queue_id in queues)
    with held(heavy[:15] + light[:5]):
        claimed, _ = claim(strict_tenant, limit=4, queue_ids=queues, allocate=Allocation({}, "namespace"))
    assert sorted(claimed) == sorted(heavy[15:18] + light[5:6])


@SERVER
@pytest.mark.parametrize("quick_tasks", [0, 4])
def test_spares_of_a_slow_key_take_only_free_slots(tenant, quick_tasks):
    slow = fill(tenant, 20, keys=1)
    claim(tenant, limit=10)
    quick = fill(tenant, quick_tasks, fairness_key="quick") if quick_tasks else []
    with held(quick + slow[10:12]):
        claimed, _ = claim(tenant, limit=4, free_slots=2, slow_keys=frozenset({(tenant.queue_id, "k000")}))
    assert claimed == slow[12:14]


@SERVER
def test_a_claim_gives_up_if_others_hold_every_task(tenant):
    with held(fill(tenant, 30)):
        outcome = f.claim(tenant, handlers=HANDLERS)
    assert (outcome.offers, outcome.may_have_more) == ((), False)


@pytest.mark.usefixtures("misleading_statistics")
def test_hundreds_of_idle_handlers_add_no_reads(tenant):
    names = [f"h{number}" for number in range(300)]
    for start in range(0, 300, 5):
        registry.handler_refs(tenant.namespace_id, [(name, "1") for name in names[start : start + 5]])
    f.backlog(f.submit(tenant, handler="h152"), BACKLOG)
    few, many = f.order(tenant, handlers=names[150:155]), f.order(tenant, handlers=names)
    assert_not_more(work_of(lambda: claims.claim(many)), work_of(lambda: claims.claim(few)))


@SERVER
@pytest.mark.usefixtures("misleading_statistics")
@pytest.mark.parametrize("keys", [0, 1])
def test_a_claim_behind_held_tasks_does_not_read_the_backlog(tenant, keys):
    f.backlog(fill(tenant, 6, keys=keys)[0], BACKLOG)
    order = f.order(tenant, handlers=HANDLERS, limit=2)
    first = claims.claim(order).offers
    f.release(*first)
    with held(list(map(f.id_of, first))):
        assert work_of(lambda: claims.claim(order)) < BACKLOG // 2
