"""The periodic work for fairness keys: idle keys leave no rows, and wrong rows are corrected."""

import pytest

from tasks_app.databases.transactions import reading
from tasks_app.domain.upkeep import fairness_keys
from tasks_app.domain.upkeep.fairness_keys import KeyUpkeep
from tests.support.domain.fairness_keys import HOUR_MS, claim_keys, pass_time
from tests.tasks_app import factories as f


def stored_keys():
    return sorted(row.fairness_key for table in ("orbit_fairness_key", "orbit_key_backlog") for row in f.rows_of(table))


def test_an_idle_key_leaves_no_row_unless_it_has_settings(tenant):
    f.set_key(tenant, "configured", weight=2)
    f.set_key(tenant, "reset", paused=True)
    f.set_key(tenant, "reset")
    f.finish(f.running(tenant, fairness_key="done"))
    f.cancel(tenant, f.submit(tenant, fairness_key="canceled"))
    assert stored_keys() == ["configured"]


def test_the_row_of_a_start_rate_is_removed_when_it_has_refilled(tenant):
    f.change_queue(tenant, key_start_rate=(1, HOUR_MS))
    f.set_key(tenant, "configured", weight=2)
    for key in ("configured", "plain"):
        f.finish(f.running(tenant, fairness_key=key))
    KeyUpkeep().step()
    assert stored_keys() == ["configured", "plain"]
    pass_time(3600)
    KeyUpkeep().step()
    assert stored_keys() == ["configured"]


def test_a_queue_returns_to_plain_claims_when_its_last_task_with_a_key_has_ended(tenant):
    delayed = f.submit(tenant, fairness_key="a", delay_ms=60_000)
    KeyUpkeep().step()
    assert f.queue_row(tenant.queue_id).has_fairness_keys
    f.cancel(tenant, delayed)
    KeyUpkeep().step()
    assert not f.queue_row(tenant.queue_id).has_fairness_keys


def test_correct_rows_are_not_written(tenant):
    f.set_key(tenant, "a", max_running=1)
    for key in "aabb":
        f.submit(tenant, fairness_key=key)
    f.run_all(tenant, 2)
    with f.nothing_changes():
        assert not KeyUpkeep().step()


def test_tasks_that_an_older_node_made_ready_are_found(strict_tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(fairness_keys, "PAGE_ROWS", 3)
    f.submit_many(strict_tenant, 4, fairness_key="b", priority=1)
    others = [{"fairness_key": "b"}, {"fairness_key": "b", "handler": "i"}, *({"fairness_key": key} for key in "acdef")]
    f.submit_together(strict_tenant, *others)
    f.execute("DELETE FROM orbit_key_backlog")
    upkeep = KeyUpkeep()
    while upkeep.step():
        pass
    assert sorted(claim_keys(strict_tenant, limit=20, handlers=["h", "i"])) == list("abbbbbbcdef")


def test_a_key_whose_last_permit_an_older_node_has_freed_is_released(tenant):
    f.submit(tenant, fairness_key="a")
    f.execute("UPDATE orbit_key_backlog SET opens_at = %s, share = 10000", [f.now() + 3600 * f.SECOND])
    KeyUpkeep().step()
    assert claim_keys(tenant) == ["a"]


def test_a_claim_passes_and_removes_rows_whose_tasks_an_older_node_has_taken(tenant):
    for task_id in f.submit_together(tenant, *({"fairness_key": key} for key in "abc")):
        f.set_columns(task_id, fairness_key="d")
    f.submit(tenant, fairness_key="d")
    assert claim_keys(tenant) == ["d"]
    assert stored_keys() == ["d"]


def test_a_row_that_a_step_restores_during_a_claim_is_removed_by_the_next_step(tenant, monkeypatch):
    f.submit(tenant, fairness_key="a")
    with reading() as tx:
        page_before_the_claim = fairness_keys._read_page(tx, tenant.queue_id, "")
    f.finish(f.run_one(tenant))
    with monkeypatch.context() as patch:
        patch.setattr(fairness_keys, "_read_page", lambda *_: page_before_the_claim)
        KeyUpkeep().step()
    assert [row.fairness_key for row in f.rows_of("orbit_key_backlog")] == ["a"]

    KeyUpkeep().step()

    assert f.rows_of("orbit_key_backlog") == []
