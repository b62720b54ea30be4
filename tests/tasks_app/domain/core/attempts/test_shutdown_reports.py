"""What a stopped process has left running elsewhere gets a whole lease before anything else happens to its task."""

import json

import pytest
from django.conf import settings

from tasks_app.contract.retries import NEVER, RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.models import Attempt
from tasks_app.rules.attempt_items import Answer
from tasks_app.states import TaskState as S
from tests.support.domain.consistency import assert_sound
from tests.tasks_app import factories as f

SLOW_RETRY = RetryPolicy.safe(initial_backoff_ms=600_000)


def report_shutdown(task):
    return f.finish(task, Report.LEASE_ENDED, error_code="DRAIN_EXPIRED")


def offered(tenant):
    f.sweep()
    assert_sound()
    return f.claim_ids(tenant, limit=10)


def test_the_retry_waits_for_a_whole_lease_and_then_needs_no_backoff(tenant):
    task = f.running(tenant, retry=SLOW_RETRY)
    reported_at = f.now()
    f.set_columns(task, lease_until=reported_at + 5 * f.SECOND)

    assert report_shutdown(task).answer is Answer.COMMITTED
    assert offered(tenant) == []
    assert f.row(task).lease_until >= reported_at + settings.ORBIT.lease_ms * 1000

    f.lose(task)
    (attempt,) = f.attempts_of(task)
    assert (attempt.state, json.loads(attempt.error)["code"], f.row(task).losses) == ("LOST", "DRAIN_EXPIRED", 0)
    assert offered(tenant) == [f.id_of(task)]


@pytest.mark.parametrize("key", ["resource_key", "sequence_key"])
def test_the_next_task_with_its_key_waits_too(tenant, key):
    first = f.running(tenant, retry=f.SAFE, **{key: "k"})
    second = f.submit(tenant, **{key: "k"})
    f.cancel(tenant, first)

    report_shutdown(first)
    assert offered(tenant) == []

    f.lose(first)
    assert (f.state(first), offered(tenant)) == (S.CANCELED, [second])


def test_a_repeated_report_changes_nothing(tenant):
    task = f.running(tenant, retry=NEVER)
    report_shutdown(task)
    lease_until = f.row(task).lease_until

    assert report_shutdown(task).answer is Answer.ALREADY
    assert f.row(task).lease_until == lease_until
    f.lose(task)
    assert (report_shutdown(task).answer, f.state(task)) == (Answer.ALREADY, S.UNKNOWN)


def test_a_timeout_that_passes_after_the_report_is_no_loss(tenant):
    task = f.running(tenant, retry=SLOW_RETRY, attempt_timeout_ms=60_000)
    report_shutdown(task)
    started_at = f.now() - 70 * f.SECOND
    f.set_columns(task, started_at=started_at)
    Attempt.objects.update(started_at=started_at, stopped_at=started_at + 50 * f.SECOND)

    f.lose(task)

    assert (f.state(task), f.row(task).losses) == (S.READY, 0)
