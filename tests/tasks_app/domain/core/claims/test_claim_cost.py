"""What a claim costs does not depend on work that is held: counted in rows read, never in time.

On a database server its own count of rows read by a session, on SQLite the steps of its virtual machine.
"""

from typing import Any

import pytest
from django.db import connection

from tasks_app.domain.core.claims import claims
from tasks_app.domain.core.submission import registry
from tasks_app.domain.core.sweeps import sweeps
from tasks_app.domain.upkeep import rechecks
from tasks_app.states import Lane, TaskState
from tests.support.domain.query_costs import BACKLOG, assert_not_more, plan_of, statements, work_of
from tests.support.domain.table_statistics import misleading_statistics  # noqa: F401
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

pytestmark = pytest.mark.usefixtures("misleading_statistics")

# -- what may be held


def behind_a_busy_key(tenant: Tenant) -> str:
    f.running(tenant, resource_key="busy")
    return f.submit(tenant, resource_key="busy")


def of_a_foreign_handler(tenant: Tenant) -> str:
    return f.submit(tenant, handler="foreign")


def urgent_of_a_foreign_handler(tenant: Tenant) -> str:
    return f.submit(tenant, handler="foreign", priority=9)


def not_due_yet(tenant: Tenant) -> str:
    """Priority 9: their `dispatch_at` sorts them among what is ready."""
    return f.submit(tenant, priority=9, delay_ms=200_000)


def yielded(tenant: Tenant) -> str:
    task_id = f.submit(tenant)
    f.set_columns(task_id, lane=Lane.YIELDED.value, visible_at=f.now() + 3_600 * f.SECOND)
    return task_id


HELD = [behind_a_busy_key, of_a_foreign_handler, urgent_of_a_foreign_handler, not_due_yet, yielded]


@pytest.mark.parametrize("held", HELD, ids=lambda held: held.__name__)
def test_held_work_slows_neither_the_claim_of_what_is_behind_it_nor_an_empty_claim(tenant: Tenant, held: Any):
    template = held(tenant)

    def costs() -> tuple[int, int]:
        behind, order = f.submit(tenant), f.order(tenant)  # its look-ups of handlers are not the claim's
        return work_of(lambda: claim_of(order, behind)), work_of(lambda: claim_of(order, None))

    alone = costs()
    f.backlog(template, BACKLOG)
    for with_backlog, without in zip(costs(), alone, strict=True):
        assert_not_more(with_backlog, without)


def claim_of(order: Any, expected: str | None) -> None:
    assert [offer.task.task_id for offer in claims.claim(order).offers] == ([] if expected is None else [expected])


def test_a_long_backlog_costs_a_claim_no_more_than_a_short_one(tenant: Tenant):
    template = f.submit(tenant)
    f.submit(tenant)
    order = f.order(tenant, limit=4)
    alone = work_of(lambda: claims.claim(order))
    f.backlog(f.submit(tenant), BACKLOG)
    loaded = work_of(lambda: claims.claim(order))
    assert f.state(template) is TaskState.RESERVED
    assert_not_more(loaded, 3 * alone)  # four tasks instead of two


def test_many_handlers_cost_a_claim_no_row_of_theirs(tenant: Tenant):
    names = [f"h{number}" for number in range(30)]
    f.submit(tenant, handler="h0")
    f.backlog(f.submit(tenant, handler="foreign"), BACKLOG)
    f.submit_together(tenant, *({"handler": name, "delay_ms": 60_000} for name in names))  # known, with nothing ready
    order = f.order(tenant, handlers=names)
    loaded = work_of(lambda: claims.claim(order))
    assert loaded < (200 if connection.vendor != "sqlite" else 20_000)


@pytest.mark.parametrize("with_work", ["", "a", "e", "x", "cx", "ae", "bd", "axe", "abcde", "abxcyde"])
def test_a_worker_of_many_handlers_seeks_only_those_of_its_own_that_have_work(tenant: Tenant, with_work: str):
    # x and y are foreign, and stand between the worker's own in the index.
    registry.handler_refs(tenant.namespace_id, [(name, "1") for name in "abxcyde"])
    tasks = {name: f.submit(tenant, handler=name) for name in with_work}
    if "x" in tasks:
        f.backlog(tasks["x"], BACKLOG)
    order = f.order(tenant, handlers="edcba", limit=10)
    _, d, _, b, _ = order.claimant.handler_refs
    assert d - b == 4, "x, c and y lie between them"
    offers: list[claims.Offer] = []
    with statements() as seen:
        work = work_of(lambda: offers.extend(claims.claim(order).offers))
    assert [offer.task.task_id for offer in offers] == [tasks[name] for name in with_work if name not in "xy"]
    seeks = sum(sql.count("SELECT tier, dispatch_at") for sql, _ in seen)
    assert min(1, len(offers)) <= seeks <= len(offers)
    assert work < (200 if connection.vendor != "sqlite" else 7_000)


def test_the_handlers_of_a_paused_queue_are_not_gone_through(strict_tenant: Tenant):
    paused, names = strict_tenant.queue(), [f"h{number}" for number in range(30)]
    f.submit_together(strict_tenant, *({"queue_id": paused, "handler": name} for name in names))
    f.pause(strict_tenant, paused)
    task_id = f.submit(strict_tenant, handler="h0")
    order = f.order(strict_tenant, queue_ids=[paused, strict_tenant.queue_id], handlers=names)
    with statements() as seen:
        claim_of(order, task_id)
    assert 0 < sum("handler_ref BETWEEN" in sql for sql, _ in seen) <= 4, "at most one for each queue and lane"


def test_a_claim_may_have_more_seeks_than_sqlite_takes_in_one_union(strict_tenant: Tenant):
    queues, names = [strict_tenant.queue() for _ in range(16)], [f"h{number}" for number in range(32)]
    for queue_id in queues:
        f.submit_together(strict_tenant, *({"queue_id": queue_id, "handler": name} for name in names))
    urgent = f.submit(strict_tenant, queue_id=queues[-1], handler=names[16], priority=9)  # found by the last seek
    claim_of(f.order(strict_tenant, queue_ids=queues, handlers=names), urgent)


# -- the other verbs beside a long line of waiters


def test_a_freed_permit_finds_the_best_of_many_waiters_by_a_seek(tenant: Tenant):
    f.submit(tenant, resource_key="k")
    f.submit(tenant, resource_key="k")
    offer = f.run_one(tenant)
    alone = work_of(lambda: f.finish(offer))
    offer = f.run_one(tenant)
    template = f.submit(tenant, resource_key="k")
    f.backlog(template, BACKLOG)
    assert_not_more(work_of(lambda: f.finish(offer)), alone)
    assert f.claim_one(tenant).task.task_id < template, "the first of the copies"


@pytest.mark.parametrize("resource_key", [None, "k"], ids=["plain", "keyed"])
def test_a_submit_reads_none_of_the_waiters_of_its_key(tenant: Tenant, resource_key: str | None):
    f.running(tenant, resource_key="k")
    template = f.submit(tenant, resource_key="k")
    f.submit(tenant)
    alone = work_of(lambda: f.submit(tenant, resource_key=resource_key))
    f.backlog(template, BACKLOG)
    assert_not_more(work_of(lambda: f.submit(tenant, resource_key=resource_key)), alone)


@pytest.mark.parametrize("held", [not_due_yet, of_a_foreign_handler], ids=lambda held: held.__name__)
def test_a_sweep_reads_only_what_is_due(tenant: Tenant, held: Any):
    template = held(tenant)
    alone = work_of(sweeps.sweep_due)
    f.backlog(template, BACKLOG)
    if connection.vendor == "mysql":  # as the server does by itself, soon after a tenth of a table has changed
        f.execute("ANALYZE TABLE orbit_task")
        f.execute("SELECT 1 FROM orbit_task LIMIT 1")  # MySQL reads the table's definition again, which counts as rows.
    assert_not_more(work_of(sweeps.sweep_due), alone)


def test_a_recheck_of_a_key_with_many_waiters_is_a_few_seeks(tenant: Tenant):
    template = behind_a_busy_key(tenant)
    f.backlog(template, BACKLOG)
    f.execute("UPDATE orbit_resource_key SET recheck_at = 1")
    loaded = work_of(rechecks.recheck_resource_keys)
    assert loaded < (60 if connection.vendor != "sqlite" else 10_000)


# -- the plans


def line_of(tenant: Tenant, rows: int) -> None:
    template = f.submit(tenant)
    if rows > 1:
        f.backlog(template, rows)


def is_by_primary_key(lines: list[str]) -> bool:
    """Whether the tasks are found by their ids; a single id that is gone is found out before any plan is made."""
    touching = [line for line in lines if "orbit_task " in line]
    if not touching:
        return "Impossible WHERE" in lines[0] or "no matching row in const table" in lines[0]
    name = {"mysql": "PRIMARY", "postgresql": "orbit_task_pkey", "sqlite": "sqlite_autoindex_orbit_task_1"}
    return all(name[connection.vendor] in line for line in touching)


@pytest.mark.parametrize("more", [{}, {"urgent_limit": 1}], ids=["all", "urgent and normal apart"])
@pytest.mark.parametrize("rows", [1, BACKLOG])
def test_the_candidates_come_from_the_claim_index_in_its_order(strict_tenant: Tenant, rows: int, more: dict[str, Any]):
    """A filesort under SKIP LOCKED would lock every candidate."""
    line_of(strict_tenant, rows)
    with statements() as seen:
        f.claim(strict_tenant, limit=2, **more)
    candidates = [(sql, params) for sql, params in seen if "dispatch_at, available_at, task_id, queue_id" in sql][0]
    lines = [line for line in plan_of(*candidates) if "orbit_task" in line]
    assert 0 < len(lines) <= (2 if not more else 4)
    for line in lines:
        assert "task_to_claim" in line
        # SQLite computes a generated column again from the row, which it therefore looks at.
        assert "Using index" in line or "Index Only" in line or connection.vendor == "sqlite", "rows are not looked at"
    whole = " ".join(plan_of(*candidates))
    assert "filesort" not in whole
    assert "Sort" not in whole
    assert "TEMP B-TREE FOR ORDER BY" not in whole
    assert " ALL " not in " ".join(lines)


@pytest.mark.parametrize("rows", [1, BACKLOG])
def test_claim_start_and_finish_lock_their_tasks_by_the_primary_key(tenant: Tenant, rows: int):
    """A scan would wait for, or lock, unrelated rows."""
    line_of(tenant, rows)
    with statements() as claimed:
        offers = f.claim(tenant, limit=3).offers
    (locking,) = [(sql, params) for sql, params in claimed if "payload_version" in sql]
    assert is_by_primary_key(plan_of(*locking))
    with statements() as seen:
        for offer in offers:
            f.start(tenant, offer)
            f.finish(offer)
    reads = [(sql, params) for sql, params in seen if sql.startswith("SELECT ") and "orbit_task" in sql]
    assert reads
    for sql, params in reads:
        assert is_by_primary_key(plan_of(sql, params)), sql


@pytest.mark.server_only("SQLite has no row locks")
@pytest.mark.parametrize("rows", [1, 10, BACKLOG])
def test_every_update_of_tasks_finds_its_rows_by_the_primary_key(tenant: Tenant, rows: int):
    """In a small table too: an update that scans locks its neighbours out of order."""
    if rows > 1:
        f.backlog(f.submit(tenant, resource_key="k"), rows)
    with statements() as seen:
        f.submit(tenant, resource_key="k", retry=f.SAFE)
        f.submit(tenant, resource_key="k")
        f.release(f.claim_one(tenant))
        offer = f.run_one(tenant)
        f.renew(offer)
        f.finish(offer)
    updates = [(sql, params) for sql, params in seen if sql.startswith("UPDATE orbit_task ")]
    assert len(updates) >= 5
    for sql, params in updates:
        assert is_by_primary_key(plan_of(sql, params)), sql
