"""A claim that expects no work checks for some before it begins a transaction."""

from functools import partial

from tasks_app.domain.core.claims import claims
from tests.support.domain.query_costs import BACKLOG, assert_not_more, statements, work_of
from tests.tasks_app import factories as f


def test_an_empty_queue_costs_one_short_read(tenant):
    task_id = f.submit(tenant, delay_ms=3_600_000)
    claim = partial(claims.claim, f.order(tenant, is_speculative=True))
    alone = work_of(claim)
    f.backlog(task_id, BACKLOG)
    with statements() as sent:
        assert claim().reason is claims.EmptyReason.NO_WORK
    assert len(sent) <= 1
    assert_not_more(work_of(claim), alone)


def test_it_finds_a_task_and_reports_a_limit(tenant):
    f.change_queue(tenant, max_running=1)
    f.submit_many(tenant, 2)
    assert f.claim(tenant, is_speculative=True).offers
    assert f.claim(tenant, is_speculative=True).reason is claims.EmptyReason.QUEUE_LIMIT
