"""A direct connection to PostgreSQL prepares the statements of a cycle, whose plans suit a table of any size."""

from datetime import UTC, datetime
from functools import partial

import pytest
from django.db import connection

from tasks_app.databases.dialect import Preparable
from tasks_app.databases.postgresql import prepared
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.core.claims.values import UnsafeStarts
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.domain.core.submission import submission
from tasks_app.domain.tenants.credentials import authenticate
from tasks_app.domain.workflows import children
from tasks_app.errors import QueueFull
from tests.support.domain.query_costs import assert_not_more, work_of
from tests.support.domain.table_statistics import GROWING_TABLES, analyze_tables, without_statistics
from tests.support.plans import explain
from tests.tasks_app import factories as f

pytestmark = pytest.mark.postgresql_only("the other engines prepare no statements")

USES = prepared.USES_BEFORE_PREPARING + 1


@pytest.fixture(autouse=True)
def _new_session(tenant):
    connection.is_lost = True  # The pool would keep the session.
    connection.close()
    connection.ensure_connection()


def ask(sql, *values):
    with connection.cursor() as cursor:
        cursor.execute(sql, values or None)
        return cursor.fetchall()


def statements_in_session():
    return ask("SELECT name, cardinality(parameter_types), statement FROM pg_prepared_statements")


def run_cycles(tenant, monkeypatch):
    """Starts new and older tasks, singly and in batches, and finishes them in the next cycle."""
    offers = []

    def cycle(intake=None):
        starts = UnsafeStarts(limit=None, is_alive=lambda: True)
        request = f.order(tenant, limit=3, free_slots=3, starter=f.starter(tenant), unsafe_starts=starts)
        offers[:] = run_cycle([f.report_of(offer) for offer in offers], request, intake).claimed.offers

    with monkeypatch.context() as patch:
        patch.setattr(submission, "_cycles", [cycle])
        for _ in range(USES):
            for count in (1, 1, 3, 5):
                f.submit_many(tenant, count)
            cycle()
            cycle()


def run_families(tenant):
    """Parents wait for their children, and are woken."""
    for _ in range(USES):
        parent = f.running(tenant)
        f.step(parent, "first", result="1")
        for _ in range(3):
            f.submit_child(tenant, parent)
        f.wait(parent, children=True)
        for child in f.run_all(tenant, 3):
            f.finish(child)
        run_transaction(partial(children._wake, parent_id=parent.task.task_id))
        assert f.state(parent) == "READY"
        f.cancel(tenant, parent)
        assert authenticate(tenant.token).namespace_id == tenant.namespace_id


def reads_without_a_seek():
    """Other tables, such as that of the queues, grow slowly enough for ANALYZE to renew their plans."""
    first_columns = dict(ask("SELECT indexrelid::regclass::text, pg_get_indexdef(indexrelid, 1, true) FROM pg_index"))
    found = []
    for name, count, sql in statements_in_session():
        for step in explain(f"EXECUTE {name}({', '.join(['NULL'] * count)})" if count else f"EXECUTE {name}", None):
            is_seek = step["key"] is not None and first_columns[step["key"]] in str(step["ref"])
            if step["table"] in GROWING_TABLES and not is_seek:
                found.append((step["table"], step["key"], sql))
    return found


@pytest.mark.parametrize("rows", [1000, pytest.param(1_000_000, marks=[pytest.mark.slow, pytest.mark.timeout(1800)])])
@pytest.mark.parametrize("finished", [None, 1, 20], ids=lambda count: f"analyzed with {count} tasks")
def test_plans_seek_in_empty_tables_and_in_large_ones(tenant, monkeypatch, rows, finished):
    def run_all():
        run_families(tenant)
        run_cycles(tenant, monkeypatch)

    def rows_for_each_round():
        return work_of(run_all) // USES

    with without_statistics():
        for _ in range(finished or 1):
            f.finish(f.running(tenant))
        if finished:
            analyze_tables()
        run_all()
        assert len(statements_in_session()) > 15
        assert reads_without_a_seek() == []
        when_empty = rows_for_each_round()

        for _ in range(rows // 1000):  # One statement would exceed the time limit.
            f.backlog(f.submit(tenant, handler="foreign"), 1000)
        assert_not_more(rows_for_each_round(), when_empty)

        analyze_tables()
        assert reads_without_a_seek() == []
        assert_not_more(rows_for_each_round(), when_empty)


@pytest.mark.parametrize(
    "value", [True, 2**40, b"\x00\xff", datetime(2027, 1, 9, tzinfo=UTC), "it's 100%s; $1 \\ 轨道", None], ids=repr
)
def test_a_value_arrives_unchanged(value):
    select = Preparable("SELECT %s, '5%%'")
    rows = [ask(select, value)[0] for _ in range(USES)]
    assert [(bytes(one) if isinstance(one, memoryview) else one, text) for one, text in rows] == [(value, "5%")] * USES
    assert len(statements_in_session()) == 1


def test_a_session_keeps_only_the_statements_that_it_used_last():
    for number in range(prepared.STATEMENTS_MAX + 2):
        for _ in range(USES):
            assert ask(Preparable(f"SELECT %s + {number}"), 1) == [(1 + number,)]
    assert len(statements_in_session()) == prepared.STATEMENTS_MAX
    assert ask(Preparable("SELECT %s + 0"), 1) == [(1,)]


def test_a_statement_that_was_prepared_in_a_failed_transaction_still_runs(tenant):
    f.change_queue(tenant, max_unfinished=1)
    f.submit(tenant)
    for _ in range(USES):
        with pytest.raises(QueueFull):
            f.submit(tenant)
    f.finish(*f.run_all(tenant, 1))
    assert f.state(f.submit(tenant)) == "READY"


def test_a_session_whose_statements_are_gone_is_replaced(tenant):
    for _ in range(USES):
        f.submit(tenant)
    f.execute("DEALLOCATE ALL")
    assert f.state(f.submit(tenant)) == "READY"
    assert len(f.rows_of("orbit_task")) == USES + 1
