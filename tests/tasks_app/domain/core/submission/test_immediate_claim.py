"""A waiting worker's claim in the transaction that accepts its task."""

import pytest

from tasks_app.databases.crash_points import FaultInjected
from tasks_app.domain.core.claims import reservation
from tasks_app.domain.core.submission import immediate_claim
from tasks_app.errors import QueueFull
from tasks_app.runtime import hints
from tests.support.database_proxy import Loss, When
from tests.support.domain.consistency import assert_sound
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import beside

pytestmark = pytest.mark.main_job


@pytest.fixture
def wait_for_work(tenant, monkeypatch):
    """Gives the next submit a turn. Returns a list that receives the claimed tasks, or None for a failed claim."""
    f.finish(f.running(tenant))  # registers the handler

    def wait(**options):
        reports = []

        def report(outcome):
            reports.append(outcome and [offer.task.task_id for offer in outcome.offers])

        turns = iter([immediate_claim.GrantedClaim(f.order(tenant, starter=f.starter(tenant), **options), report)])
        monkeypatch.setattr(immediate_claim, "_sources", [lambda queue_id, handler_ref: next(turns, None)])
        return reports

    return wait


@pytest.mark.parametrize(("retry", "state"), [(f.NEVER, "RESERVED"), (f.SAFE, "RUNNING")])
def test_the_task_is_claimed_at_once_and_causes_no_further_claim(tenant, wait_for_work, request, retry, state):
    reports, kinds = wait_for_work(), []
    request.addfinalizer(hints.subscribe(lambda hint: kinds.append(hint.kind)))
    task_id = f.submit(tenant, retry=retry)
    assert (reports, f.state(task_id), f.events_of(task_id)[0]) == ([[task_id]], state, "ACCEPTED")
    assert hints.HintKind.WORK_ADDED not in kinds
    assert_sound()


def test_an_older_task_goes_first(tenant, wait_for_work):
    older = f.submit(tenant)
    reports = wait_for_work(limit=1)
    assert (f.state(f.submit(tenant)), reports) == ("READY", [[older]])


def test_a_paused_queue_keeps_the_task(tenant, wait_for_work):
    f.pause(tenant)
    reports = wait_for_work()
    assert (f.state(f.submit(tenant)), reports) == ("READY", [[]])


@pytest.mark.parametrize("key", ["fairness_key", "resource_key"])
def test_a_task_with_a_key_takes_no_turn(tenant, wait_for_work, key):
    reports = wait_for_work()
    assert (f.state(f.submit(tenant, **{key: "k"})), reports) == ("READY", [])


def test_the_task_is_accepted_even_if_the_claim_fails(tenant, wait_for_work, monkeypatch):
    reports = wait_for_work()
    monkeypatch.setattr(reservation, "_assign", lambda *_: 1 / 0)
    assert (f.state(f.submit(tenant)), reports) == ("READY", [None])
    assert_sound()


def test_nothing_is_offered_if_the_transaction_fails(tenant, wait_for_work, points):
    def crash():
        raise FaultInjected

    reports = wait_for_work()
    points.once("accept.before_commit", crash)
    with f.nothing_changes(), pytest.raises(FaultInjected):
        f.submit(tenant)
    assert reports == [None]


@pytest.mark.server_only("SQLite runs one transaction at a time")
class TestAnotherNodeTakesTheLastPlace:
    @pytest.fixture
    def reports(self, tenant, wait_for_work, monkeypatch):
        lock_tasks = reservation.lock_tasks

        def race(*arguments):
            monkeypatch.setattr(reservation, "lock_tasks", lock_tasks)
            beside(lambda: f.reserved(tenant)).result()
            return lock_tasks(*arguments)

        monkeypatch.setattr(reservation, "lock_tasks", race)
        return wait_for_work()

    def test_of_running_tasks(self, tenant, reports):
        f.change_queue(tenant, max_running=1)
        assert (f.state(f.submit(tenant)), reports) == ("READY", [None])

    def test_of_unfinished_tasks(self, tenant, reports):
        f.change_queue(tenant, max_unfinished=1)
        with pytest.raises(QueueFull):
            f.submit(tenant)
        assert reports == [None]


@pytest.mark.server_only("answers of COMMIT are lost between a client and a server")
@pytest.mark.parametrize("when", When)
def test_after_a_lost_answer_only_a_committed_claim_is_offered(tenant, wait_for_work, proxy, when):
    reports = wait_for_work()
    proxy.lose(Loss(when, linger_seconds=0.2))
    task_id = f.submit(tenant)
    assert (f.state(task_id), reports) == (("RESERVED", [[task_id]]) if when is When.AFTER else ("READY", [[]]))
    assert_sound()
