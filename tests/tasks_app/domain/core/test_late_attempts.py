"""A Celery task that outlives its lease is not stopped by a limit, and never runs beside its own retry or replay."""

from collections.abc import Callable
from importlib import import_module

import pytest
from django.apps import apps
from django.db import connection
from django.db.models import F

from tasks_app.contract.rulings import Report
from tasks_app.domain.controls import replays
from tasks_app.domain.core.claims.values import Offer
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.core.records.late_attempts import reporting_workers
from tasks_app.models import Attempt, Task
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

Repeat = Callable[[Tenant, Offer], None]
LIMITS = {
    "queue": lambda tenant: f.change_queue(tenant, max_running=500),
    "application": lambda tenant: f.set_quotas(tenant, max_running=500),
    "every key": lambda tenant: f.change_queue(tenant, key_max_running=500),
    "one key": lambda tenant: f.set_key(tenant, "k", max_running=500),
}


def lost(tenant: Tenant, **fields: str) -> Offer:
    offer = f.running(tenant, **{"handler_version": "celery", **fields})
    f.lose(offer)
    return offer


def retry(tenant: Tenant, offer: Offer) -> None:
    f.reconcile(tenant, offer, Decision.RETRY)


def replay(tenant: Tenant, offer: Offer) -> None:
    f.reconcile(tenant, offer, Decision.FAILED)
    replays.replay(tenant.principal, f.id_of(offer), key="again")


def is_offered(tenant: Tenant) -> bool:
    Task.objects.filter(visible_at__isnull=False).update(visible_at=f.now())
    f.sweep()
    return bool(f.claim(tenant).offers)


@pytest.mark.parametrize("limit", LIMITS)
def test_no_max_running_stops_it(tenant: Tenant, limit: str) -> None:
    LIMITS[limit](tenant)

    offer = lost(tenant, fairness_key="k")

    assert f.renew(offer).may_continue
    assert not offer.task.has_exclusive_key


@pytest.mark.parametrize("key", ["resource_key", "unique_key"])
def test_a_key_makes_its_offer_exclusive(tenant: Tenant, key: str) -> None:
    assert lost(tenant, **{key: "k"}).task.has_exclusive_key


def test_it_continues_until_something_would_repeat_it(tenant: Tenant) -> None:
    offer = f.running(tenant, handler_version="celery")
    f.expire_lease(offer)
    assert f.renew(offer).may_continue
    f.sweep()
    f.reconcile(tenant, offer, Decision.SUCCEEDED)
    assert f.renew(offer).may_continue


@pytest.mark.parametrize("report", [Report.LEASE_ENDED, Report.FAILED])
@pytest.mark.parametrize("repeat", [retry, replay])
def test_its_next_run_waits_until_it_has_stopped(tenant: Tenant, repeat: Repeat, report: Report) -> None:
    offer = lost(tenant)
    repeat(tenant, offer)
    assert not is_offered(tenant)  # Its worker may be about to reconnect.
    Attempt.objects.update(finished_at=f.now() - 3600 * f.SECOND)
    assert not f.renew(offer).may_continue
    assert not is_offered(tenant)

    f.finish(offer, report)
    f.renew(offer)  # The finish has overtaken it.

    assert not reporting_workers([f.id_of(offer)])
    assert is_offered(tenant)


@pytest.mark.parametrize("column", ["finished_at", "runs_until"])
def test_a_silent_worker_is_given_up(tenant: Tenant, column: str) -> None:
    offer = lost(tenant)
    retry(tenant, offer)

    Attempt.objects.update(**{column: f.now() - 3600 * f.SECOND})

    assert not reporting_workers([f.id_of(offer)])
    assert is_offered(tenant)


def test_a_waiting_retry_lets_other_tasks_pass(tenant: Tenant) -> None:
    retry(tenant, lost(tenant))
    other = f.submit(tenant, handler_version="celery")

    assert f.id_of(f.claim_one(tenant)) == other


def test_another_kind_of_task_must_stop_and_is_retried_at_once(tenant: Tenant) -> None:
    offer = lost(tenant, handler_version="1")
    assert not f.renew(offer).may_continue
    retry(tenant, offer)
    assert is_offered(tenant)


def test_an_attempt_that_1_10_0_marked_as_ended_does_not_hold_back_its_retry(tenant: Tenant):
    retry(tenant, lost(tenant))
    Attempt.objects.update(runs_until=F("started_at"))

    import_module("tasks_app.migrations.0070_fill_attempt_ends_and_tags").mark_ends(apps, connection.schema_editor())

    assert list(Attempt.objects.values_list("has_ended", "runs_until")) == [(True, None)] and is_offered(tenant)
