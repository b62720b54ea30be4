"""A task with a key or a deadline stays RUNNING while its worker reports that its code outlasts a time limit."""

import pytest
from django.conf import settings

from tasks_app.contract.limits import EndingKind
from tasks_app.contract.retries import NEVER
from tasks_app.contract.rulings import Report
from tasks_app.domain.core.ledger import watches
from tasks_app.domain.core.records.late_attempts import reporting_workers
from tasks_app.models import Task
from tasks_app.rules.attempt_items import Answer
from tasks_app.states import TaskState as S
from tests.support.domain.consistency import assert_sound
from tests.support.domain.overdue import outlast_its_limit
from tests.tasks_app import factories as f

TIMEOUT = {"attempt_timeout_ms": 1000}
DEADLINE = {"expires_in_ms": 1000}
limits = pytest.mark.parametrize("limit", [TIMEOUT, DEADLINE], ids=["timeout", "deadline"])
retries = pytest.mark.parametrize("retry", [NEVER, f.SAFE_AT_ONCE], ids=["once", "retry"])


def offered(tenant):
    Task.objects.filter(visible_at__isnull=False).update(visible_at=f.now())
    f.sweep()
    assert_sound()
    return f.claim_ids(tenant, limit=10)


@limits
@retries
def test_it_keeps_its_resource_key_and_succeeds(tenant, limit, retry):
    first = f.running(tenant, retry=retry, resource_key="r", **limit)
    second = f.submit(tenant, resource_key="r")

    assert outlast_its_limit(first) is Answer.LOST
    assert (f.state(first), offered(tenant)) == (S.RUNNING, [])
    assert reporting_workers([f.id_of(first)]) == {f.id_of(first): "worker"}

    assert f.finish(first).state is S.SUCCEEDED
    assert offered(tenant) == [second]


@limits
@retries
def test_it_keeps_its_unique_key_and_succeeds(tenant, limit, retry):
    first = f.running(tenant, retry=retry, unique_key="u", **limit)

    outlast_its_limit(first)
    f.submit(tenant, unique_key="u")

    assert (f.state(first), offered(tenant)) == (S.RUNNING, [])
    assert f.finish(first).state is S.SUCCEEDED


@retries
@pytest.mark.parametrize("timeout_ms", [None, 1500, 60_000])
def test_finished_work_is_not_reported_as_expired(tenant, retry, timeout_ms):
    watches.watch(tenant.principal, EndingKind.FAILURE, ["h"])
    task = f.running(tenant, retry=retry, attempt_timeout_ms=timeout_ms, **DEADLINE)

    outlast_its_limit(task)

    assert f.finish(task).state is S.SUCCEEDED
    assert watches.watch(tenant.principal, EndingKind.FAILURE, ["h"]) == []


@pytest.mark.parametrize(("fields", "state"), [(DEADLINE, S.EXPIRED), (TIMEOUT | {"resource_key": "r"}, S.READY)])
@pytest.mark.parametrize("stop", [f.lose, lambda task: f.finish(task, Report.LEASE_ENDED)], ids=["silent", "reported"])
def test_it_ends_as_usual_once_its_code_has_stopped(tenant, fields, state, stop):
    task = f.running(tenant, retry=f.SAFE_AT_ONCE, **fields)
    outlast_its_limit(task)
    assert f.state(task) is S.RUNNING

    stop(task)

    assert f.state(task) is state


@pytest.mark.parametrize("deadline", [{}, {"expires_in_ms": 24 * 3_600_000}], ids=["no deadline", "distant deadline"])
def test_a_task_without_a_key_is_retried_after_its_timeout(tenant, deadline):
    task = f.running(tenant, retry=f.SAFE_AT_ONCE, **TIMEOUT, **deadline)

    outlast_its_limit(task)

    assert offered(tenant) == [f.id_of(task)]


def test_its_worker_is_granted_no_lease_beyond_the_limit(tenant):
    task = f.running(tenant, resource_key="r", **TIMEOUT)

    assert f.renew(task).lease_until == f.row(task).started_at + (1000 + settings.ORBIT.finish_grace_ms) * 1000


@pytest.mark.parametrize("key", ["resource_key", "unique_key"])
def test_a_retry_waits_for_a_lost_attempt_whose_worker_is_back(tenant, key):
    task = f.running(tenant, retry=f.SAFE_AT_ONCE, **{key: "k"})
    f.lose(task)
    f.renew(task)
    assert offered(tenant) == []

    f.finish(task, Report.LEASE_ENDED)

    assert offered(tenant) == [f.id_of(task)]
