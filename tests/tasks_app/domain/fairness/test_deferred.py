"""Several servers share a queue with fairness keys without waiting for its lock."""

from collections import Counter
from unittest.mock import Mock

import pytest

from orbit_project.serving.maintenance import ranking
from tasks_app import ids
from tasks_app.contract.rulings import Report
from tasks_app.domain.core.claims import reservation
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.domain.fairness import deferred, key_index
from tasks_app.domain.fairness.changes import KeyChanges
from tasks_app.domain.limits import count_parts
from tasks_app.domain.upkeep import fairness_keys
from tasks_app.domain.upkeep.fairness_keys import KeyUpkeep, RankWriter
from tests.support.domain.fairness_keys import HOUR_MS, claim_keys, keys_of
from tests.support.domain.query_costs import statements
from tests.support.domain.servers import Server, servers  # noqa: F401
from tests.support.waiting import eventually
from tests.tasks_app import books
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import await_lock_wait, beside, holding

pytestmark = pytest.mark.server_only("SQLite has one writer, and no parts")
LIMITS_OF_ONE = {
    "max_running": lambda tenant: f.set_key(tenant, "a", max_running=1),
    "start_rate": lambda tenant: f.set_key(tenant, "a", start_rate=(1, HOUR_MS)),
    "default max_running": lambda tenant: f.change_queue(tenant, key_max_running=1),
    "default start_rate": lambda tenant: f.change_queue(tenant, key_start_rate=(1, HOUR_MS)),
}
RESTRICTIONS = LIMITS_OF_ONE | {"pause": lambda tenant: f.set_key(tenant, "a", paused=True)}


@pytest.fixture(autouse=True)
def fleet(tenant, servers):  # noqa: F811
    """Three servers. The process acts as the first."""
    fleet = [*servers, Server()]
    fleet[2].open_part(tenant.queue_id)
    fleet[0].enter()
    yield fleet
    write_ranks(fleet)
    books.assert_balanced()


def write_ranks(fleet):
    for server in fleet:
        server.enter()
        RankWriter().write()
        assert not deferred.unwritten.queue_ids()


def locked_queue(tenant):
    return holding("orbit_queue", "queue_id = %s", [tenant.queue_id])


def run_and_finish(tenant):
    f.finish(offer := f.run_one(tenant))
    return offer.task.fairness_key


def shares():
    return {row.fairness_key: row.share for row in f.rows_of("orbit_key_backlog")}


@pytest.mark.smoke
@pytest.mark.parametrize("held", ["accept", "claim", "finish"])
def test_a_task_is_claimed_and_finished_while_another_servers_transaction_is_open(tenant, points, fleet, held):
    f.submit_many(tenant, 4, fairness_key="a")
    offer = f.run_one(tenant)
    actions = {
        "accept": lambda: f.submit(tenant, fairness_key="a"),
        "claim": lambda: f.claim(tenant),
        "finish": lambda: f.finish(offer),
    }
    other, resume = points.pause(f"{held}.before_commit", actions[held])

    fleet[1].enter()
    f.finish(own := f.run_one(tenant))

    assert (f.state(own), other.is_alive()) == ("SUCCEEDED", True)
    resume()
    other.result()


def test_a_cycle_that_changes_no_count_does_not_wait(tenant):
    f.submit_many(tenant, 2, fairness_key="a", retry=f.SAFE)
    with locked_queue(tenant):
        _, outcome = run_cycle([f.report_of(f.run_one(tenant), Report.FAILED)], f.order(tenant))
    assert keys_of(outcome.offers) == ["a"]


def test_only_the_key_with_a_limit_waits_for_the_queue(tenant):
    f.set_key(tenant, "limited", max_running=1)
    f.submit_many(tenant, 2, fairness_key="limited")
    limited = f.run_one(tenant)
    f.submit(tenant, fairness_key="free", resource_key="printer")
    with locked_queue(tenant):
        assert run_and_finish(tenant) == "free"
        finish = beside(lambda: f.finish(limited))
        await_lock_wait()
    finish.result()
    assert claim_keys(tenant, limit=5) == ["limited"]


@pytest.mark.parametrize("restriction", RESTRICTIONS)
def test_a_new_limit_waits_for_a_claim_that_has_not_seen_it(tenant, points, fleet, restriction):
    f.submit_many(tenant, 3, fairness_key="a")
    claim, resume = points.pause("claim.before_commit", lambda: claim_keys(tenant))
    fleet[1].enter()

    change = beside(lambda: RESTRICTIONS[restriction](tenant))
    await_lock_wait()
    resume()
    change.result()

    assert (claim.result(), claim_keys(tenant)) == (["a"], [])


@pytest.mark.parametrize("restriction", RESTRICTIONS)
def test_a_claim_obeys_a_limit_that_is_set_after_it_has_chosen(tenant, monkeypatch, restriction):
    f.submit_many(tenant, 3, fairness_key="a")
    assign_tasks = reservation.assign_tasks

    def interrupted(*args):
        monkeypatch.setattr(reservation, "assign_tasks", assign_tasks)
        beside(lambda: RESTRICTIONS[restriction](tenant)).result()
        return assign_tasks(*args)

    monkeypatch.setattr(reservation, "assign_tasks", interrupted)
    assert claim_keys(tenant, limit=3) == (["a"] if restriction in LIMITS_OF_ONE else [])


def test_a_server_counts_its_unwritten_slots(tenant):
    for key, weight in {"a": 1, "b": 2, "c": 3}.items():
        f.set_key(tenant, key, weight=weight)
        f.submit_many(tenant, 12, fairness_key=key)
    with locked_queue(tenant):
        offers = [f.run_one(tenant) for _ in range(12)]
        assert Counter(keys_of(offers)) == {"a": 2, "b": 4, "c": 6}
        for offer in offers:
            if offer.task.fairness_key == "b":
                f.finish(offer)
        assert claim_keys(tenant, limit=4) == ["b"] * 4


def test_a_server_counts_its_unwritten_turns(tenant):
    f.set_key(tenant, "heavy", weight=3)
    for key in ("heavy", "light", None):
        f.submit_many(tenant, 12, fairness_key=key)
    with locked_queue(tenant):
        assert Counter(run_and_finish(tenant) for _ in range(15)) == {"heavy": 9, "light": 3, None: 3}


def test_starts_follow_the_weights_when_all_servers_use_the_same_turns(tenant, fleet):
    f.set_key(tenant, "heavy", weight=3)
    for key in ("heavy", "light", None):
        f.submit_many(tenant, 30, fairness_key=key)
    starts = Counter()
    for _ in range(15):
        for server in fleet:
            server.enter()
            starts[run_and_finish(tenant)] += 1
        write_ranks(fleet)
    assert starts == {"heavy": 27, "light": 9, None: 9}


def test_slots_follow_the_weights_on_several_servers(tenant, fleet):
    for key, weight in {"a": 1, "b": 2, "c": 3}.items():
        f.set_key(tenant, key, weight=weight)
        f.submit_many(tenant, 18, fairness_key=key)
    slots = Counter()
    for server in fleet * 6:
        server.enter()
        slots.update(claim_keys(tenant))
    assert slots == {"a": 3, "b": 6, "c": 9}


def test_every_server_serves_a_newcomer_before_a_flood(tenant, fleet):
    f.set_key(tenant, "flood", weight=100)
    f.submit_many(tenant, 40, fairness_key="flood")
    for server in fleet:
        server.enter()
        f.run_all(tenant, 3)
    for server in fleet:
        server.enter()
        f.submit(tenant, fairness_key=server.name)
        assert claim_keys(tenant) == [server.name]


def test_keys_that_another_server_has_emptied_hide_no_task(tenant, fleet):
    f.submit_together(tenant, *({"fairness_key": f"key {number}"} for number in range(31)))
    with locked_queue(tenant):
        f.claim(tenant, limit=30)
        fleet[1].enter()
        assert claim_keys(tenant) == ["key 30"]
    write_ranks(fleet)
    assert shares() == {}


def test_a_crash_loses_only_shares_and_maintenance_repairs_them(tenant, fleet):
    released = f.reserved(tenant, fairness_key="released")
    RankWriter().write()
    f.submit_many(tenant, 2, fairness_key="busy")
    f.claim(tenant)
    f.release(released)

    del fleet[0]
    fleet[0].enter()
    assert shares() == {"busy": 0, "released": 0}
    KeyUpkeep().step()

    assert shares() == {"busy": 10_000, "released": 0}
    assert claim_keys(tenant, limit=2) == ["released", "busy"]


@pytest.mark.parametrize(("page_seconds", "pause_seconds"), [(0.1, 5), (10, 30)])
def test_maintenance_leaves_a_shared_queue_alone_in_proportion_to_its_cost(
    tenant, monkeypatch, page_seconds, pause_seconds
):
    times = [0, page_seconds, pause_seconds - 0.1, pause_seconds + 0.1, pause_seconds + 0.2]
    monkeypatch.setattr(fairness_keys, "time", Mock(monotonic=Mock(side_effect=times)))
    f.submit_many(tenant, 2, fairness_key="busy")
    upkeep = KeyUpkeep()
    upkeep.step()
    f.claim(tenant)

    upkeep.step()
    assert shares() == {"busy": 0}
    upkeep.step()
    assert shares() == {"busy": 10_000}


def test_after_meeting_an_emptied_key_a_server_reads_the_keys_once_per_claim(tenant, fleet, monkeypatch):
    monkeypatch.setattr(key_index, "time", Mock(monotonic=Mock(return_value=0)))
    for key in "abcde":
        f.submit(tenant, fairness_key=key)
    assert claim_keys(tenant, limit=3) == ["a", "b", "c"]
    fleet[1].enter()
    assert claim_keys(tenant) == ["d"]

    with statements() as sent:
        assert claim_keys(tenant) == ["e"]

    assert sum("SELECT q.key_clock" in sql for sql, _ in sent) == 1


def test_a_server_with_too_many_unwritten_changes_writes_at_once(tenant, monkeypatch):
    monkeypatch.setattr(deferred, "CHANGES_MAX", 2)
    for key in "ab":
        f.submit_many(tenant, 2, fairness_key=key)
    assert claim_keys(tenant) + claim_keys(tenant) == ["a", "b"]
    assert shares() == {"a": 0, "b": 10_000}


def test_a_command_writes_at_once(tenant):
    task_id = f.submit(tenant, fairness_key="a")
    count_parts.this_process = count_parts.ProcessParts()
    f.cancel(tenant, task_id)
    assert shares() == {}


def test_the_changes_of_a_deleted_queue_are_dropped():
    changes = KeyChanges()
    changes.note_claim(ids.new_id(f.now()), "a")
    deferred.unwritten.add(changes)
    RankWriter().write()
    assert not deferred.unwritten.queue_ids()


def test_the_loop_writes_what_was_added_while_it_waited(tenant):
    for key in "ab":
        f.submit_many(tenant, 2, fairness_key=key)
    loop = ranking()
    loop.start()
    try:
        with locked_queue(tenant):
            f.claim(tenant)
            await_lock_wait()
            f.claim(tenant)
        eventually(lambda: shares() == {"a": 10_000, "b": 10_000})
    finally:
        loop.stop(wait_seconds=30)
