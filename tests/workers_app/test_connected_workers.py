"""Which sessions count as workers that take offers, for telling why a task waits."""

from typing import Any

from tasks_app.domain.queries import wait_reasons
from tasks_app.domain.queries.wait_reasons import Reason, Worker
from tasks_app.domain.reports.attention import SILENT_NODE_SECONDS
from tests.support.workers.sessions import change, open_session
from tests.tasks_app import factories
from tests.tasks_app.factories import Tenant, make_tenant
from workers_app.connected_workers import connected_workers


def session(tenant: Tenant, **columns: Any) -> str:
    """A connected session of a worker that can do the factory's tasks."""
    session_id = open_session(tenant).session_id
    change(session_id, **columns)
    return session_id


def test_a_connected_session_is_a_worker_with_what_it_announced(tenant: Tenant):
    session_id = session(tenant, normal_reserved_slots=1)
    worker = Worker(
        session_id,
        frozenset({tenant.queue_id}),
        frozenset({("h", "1")}),
        resource_keys=True,
        capacity=4,
        normal_reserved_slots=1,
    )
    assert connected_workers(tenant.namespace_id) == [worker]


def test_who_takes_no_offers_is_no_worker(tenant: Tenant):
    now = factories.now()
    session(tenant, connection_id=None, disconnected_at=now)
    session(tenant, draining=True)
    session(tenant, capacity=0)
    session(tenant, seen_at=now - SILENT_NODE_SECONDS * factories.SECOND)
    session(make_tenant())
    assert connected_workers(tenant.namespace_id) == []


def test_waiting_tasks_are_explained_by_the_sessions_of_their_namespace(tenant: Tenant):
    task_id = factories.submit(tenant)
    assert wait_reasons.explain(task_id).reason is Reason.NO_COMPATIBLE_WORKER
    session(tenant)
    assert wait_reasons.explain(task_id).reason is Reason.BEHIND_OTHERS
