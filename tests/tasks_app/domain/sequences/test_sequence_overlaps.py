"""A task keeps its place in its sequence while its worker reports that its code still runs."""

import pytest
from django.conf import settings

from tasks_app.contract.limits import EndingKind
from tasks_app.contract.retries import NEVER
from tasks_app.contract.rulings import Report
from tasks_app.domain.core.ledger import watches
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.core.records.late_attempts import reporting_workers
from tasks_app.domain.queries import wait_reasons
from tasks_app.domain.upkeep.rechecks import recheck_sequences
from tasks_app.models import Attempt, Task, TaskSequence
from tasks_app.rules.attempt_items import Answer
from tasks_app.states import TaskState as S
from tests.support.domain.consistency import assert_sound
from tests.support.domain.dead_letters import dismiss, replay
from tests.support.domain.overdue import outlast_its_limit
from tests.tasks_app import factories as f

K = {"sequence_key": "k"}
LIMITS = {"deadline": {"expires_in_ms": 1000}, "timeout": {"attempt_timeout_ms": 1000}}


def offered(tenant):
    Task.objects.filter(visible_at__isnull=False).update(visible_at=f.now())
    TaskSequence.objects.exclude(recheck_at=None).update(recheck_at=f.now())
    recheck_sequences()
    f.sweep()
    assert_sound()
    return f.claim_ids(tenant, limit=10)


@pytest.mark.parametrize("retry", [NEVER, f.SAFE_AT_ONCE], ids=["once", "retry"])
@pytest.mark.parametrize("limit", LIMITS)
def test_a_head_that_outlasts_its_limit_keeps_its_place_and_keys_and_succeeds(tenant, limit, retry):
    watches.watch(tenant.principal, EndingKind.FAILURE, ["h"])
    head = f.running(tenant, retry=retry, resource_key="r", unique_key="u", **LIMITS[limit], **K)
    behind, with_its_key = f.submit(tenant, **K), f.submit(tenant, resource_key="r")

    assert outlast_its_limit(head) is Answer.LOST
    assert (f.state(head), offered(tenant)) == (S.RUNNING, [])
    assert reporting_workers([f.id_of(head)]) == {f.id_of(head): "worker"}
    assert f.submit(tenant, unique_key="u") == f.id_of(head)

    assert f.finish(head).state is S.SUCCEEDED
    assert set(offered(tenant)) == {behind, with_its_key}
    assert (reporting_workers([f.id_of(head)]), watches.watch(tenant.principal, EndingKind.FAILURE, ["h"])) == ({}, [])


@pytest.mark.parametrize(("limit", "state"), [("deadline", S.EXPIRED), ("timeout", S.READY)])
@pytest.mark.parametrize("stop", [f.lose, lambda head: f.finish(head, Report.LEASE_ENDED)], ids=["silent", "reported"])
def test_it_ends_as_usual_once_its_code_has_stopped(tenant, limit, state, stop):
    head, behind = f.running(tenant, retry=f.SAFE_AT_ONCE, **LIMITS[limit], **K), f.submit(tenant, **K)
    outlast_its_limit(head)
    assert f.state(head) is S.RUNNING
    Attempt.objects.update(runs_until=f.now())
    stop(head)
    assert f.state(head) is state
    assert offered(tenant) == [behind if state is S.EXPIRED else f.id_of(head)]


def test_its_worker_is_granted_no_lease_beyond_the_limit(tenant):
    offer = f.reserved(tenant, attempt_timeout_ms=1000, **K)
    granted = [f.start(tenant, offer).lease_until, f.start(tenant, offer).lease_until, f.renew(offer).lease_until]
    assert set(granted) == {f.row(offer).started_at + (1000 + settings.ORBIT.finish_grace_ms) * 1000}


def test_a_renewal_that_comes_before_the_sweep_keeps_a_canceled_head_running(tenant):
    head, behind = f.running(tenant, retry=f.SAFE, **K), f.submit(tenant, **K)
    f.cancel(tenant, head)
    f.expire_lease(head)
    assert f.renew(head).answer is Answer.LOST
    assert offered(tenant) == []
    f.finish(head, Report.CANCELED)
    assert offered(tenant) == [behind]


def lost_but_running(tenant, **fields):
    head, behind = f.running(tenant, **fields, **K), f.submit(tenant, **K)
    f.lose(head)
    f.renew(head)
    return head, behind


def test_a_retry_waits_for_the_lost_attempt(tenant):
    head, _ = lost_but_running(tenant, retry=f.SAFE_AT_ONCE)
    assert offered(tenant) == []
    f.finish(head, Report.LEASE_ENDED)
    assert offered(tenant) == [f.id_of(head)]


def test_a_replay_waits_for_the_lost_attempt(tenant):
    head, _ = lost_but_running(tenant)
    f.reconcile(tenant, head, Decision.FAILED)
    replayed = replay(tenant, head)
    assert offered(tenant) == []
    f.finish(head)
    assert offered(tenant) == [replayed]


def fail_and_dismiss(tenant, head):
    f.reconcile(tenant, head, Decision.FAILED)
    dismiss(tenant, head)


def cancel_its_replay(tenant, head):
    f.reconcile(tenant, head, Decision.FAILED)
    f.cancel(tenant, replay(tenant, head))


@pytest.mark.parametrize(
    ("retry", "end"),
    [
        (NEVER, lambda tenant, head: f.reconcile(tenant, head, Decision.SUCCEEDED)),
        (NEVER, fail_and_dismiss),
        (NEVER, cancel_its_replay),
        (f.SAFE, f.cancel),
        (f.SAFE_AT_ONCE, lambda tenant, head: f.expire(head)),
    ],
    ids=["resolved", "dismissed", "replay canceled", "canceled", "expired"],
)
@pytest.mark.parametrize("reports_its_end", [True, False])
def test_the_next_task_waits_for_the_lost_attempt_of_an_ended_head(tenant, retry, end, reports_its_end):
    head, second = lost_but_running(tenant, retry=retry)
    third = f.submit(tenant, **K)
    end(tenant, head)
    f.cancel(tenant, second)
    assert offered(tenant) == []
    assert wait_reasons.explain(third).detail["halted"] is False

    if reports_its_end:
        f.finish(head, Report.LEASE_ENDED)
    else:
        Attempt.objects.update(runs_until=f.now())
    assert offered(tenant) == [third]
