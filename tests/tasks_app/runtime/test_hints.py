"""Hints: told after commit to whoever listens; a listener's fault is not the verb's."""

import pytest

from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.runtime import hints
from tasks_app.runtime.hints import Hint, HintKind, publish, subscribe
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

HINT = Hint(HintKind.WORK_ADDED, task_id="t")


@pytest.fixture(autouse=True)
def nobody_listens(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hints, "_listeners", [])


@pytest.mark.smoke
def test_every_listener_receives_every_hint_in_order_until_it_stops():
    first: list[Hint] = []
    second: list[Hint] = []
    stop = subscribe(first.append)
    subscribe(second.append)
    publish(HINT)
    stop()
    publish(HINT)
    assert (len(first), len(second)) == (1, 2)


def test_a_listener_that_fails_is_logged_and_the_others_are_notified(caplog: pytest.LogCaptureFixture):
    def broken(hint: Hint) -> None:
        raise RuntimeError("not my day")

    heard: list[Hint] = []
    subscribe(broken)
    subscribe(heard.append)
    publish(HINT)
    assert heard == [HINT]
    assert "not my day" in caplog.text


def test_a_listener_may_unsubscribe_during_a_notification():
    heard: list[Hint] = []

    def once(hint: Hint) -> None:
        heard.append(hint)
        stop()

    stop = subscribe(once)
    publish(HINT, HINT)
    publish(HINT)
    assert heard == [HINT, HINT]


def test_what_frees_a_permit_is_reported_for_its_queue(tenant: Tenant, running: Offer, told: list[Hint]):
    f.finish(running)
    freed = [(hint.queue_id, hint.namespace_id) for hint in told if hint.kind is HintKind.PERMIT_FREED]
    assert freed == [(tenant.queue_id, tenant.namespace_id)]
    assert [hint.task_id for hint in told if hint.kind is HintKind.TASK_CHANGED] == [running.task.task_id]


def test_a_permit_that_an_expired_lease_frees_names_its_application(tenant: Tenant, running: Offer, told: list[Hint]):
    f.lose(running)
    assert [hint.application_id for hint in told if hint.kind is HintKind.PERMIT_FREED] == [tenant.application_id]


@pytest.mark.parametrize("next_key", ["k", "another", None])
def test_a_permit_that_the_same_transaction_takes_again_is_not_announced(
    tenant: Tenant, told: list[Hint], next_key: str
):
    report = f.report_of(f.running(tenant, resource_key="k"))
    f.submit(tenant, resource_key=next_key)
    _, outcome = run_cycle([report], f.order(tenant))
    assert len(outcome.offers) == 1
    assert any(hint.kind is HintKind.PERMIT_FREED for hint in told) is (next_key != "k")
