"""Tasks with one debounce key or unique key do not run at the same time."""

from typing import Any

import pytest

from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.domain.controls.bulk_replay import ReplayCriteria, replay_many
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.states import REPLAYABLE, Finding, TaskState
from tests.support.domain.consistency import assert_sound
from tests.support.domain.debounce import MINUTE, ready
from tests.support.domain.inquiries import RECONCILES, Worker, let_pass
from tests.support.domain.retention import prune
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import Tenant

S = TaskState
SLOW_RETRY = RetryPolicy.safe(max_attempts=3, initial_backoff_ms=600_000, max_backoff_ms=600_000)
DAY = 86_400


def end_postponements() -> None:
    f.execute("UPDATE orbit_task SET visible_at = 1 WHERE visible_at IS NOT NULL")
    f.sweep()


def startable(tenant: Tenant) -> list[Any]:
    """Starts all that may start. There are two rounds, because the first may only lend a task its key."""
    started: list[Any] = []
    for _ in range(2):
        end_postponements()
        started += f.run_all(tenant, 10)
    return started


def only(tenant: Tenant, task: f.Task) -> Any:
    """Starts the task, which must be the only one that may start."""
    started = startable(tenant)
    assert list(map(f.id_of, started)) == [f.id_of(task)]
    return started[0]


class TestDebounce:
    def test_the_latest_call_waits_for_a_slow_task(self, tenant: Tenant):
        old = only(tenant, ready(tenant))
        ready(tenant)
        latest = ready(tenant)
        assert startable(tenant) == []
        f.finish(old)
        only(tenant, latest)

    def test_the_latest_call_runs_after_the_retry_of_a_task_that_failed_once(self, tenant: Tenant):
        old = only(tenant, ready(tenant, retry=SLOW_RETRY))
        f.finish(old, Report.FAILED)
        latest = ready(tenant)
        assert startable(tenant) == []
        f.come_due(old)
        f.finish(only(tenant, old))
        only(tenant, latest)
        assert_sound()

    def test_the_latest_call_waits_for_a_task_that_outlasts_its_timeout(self, tenant: Tenant):
        old = only(tenant, ready(tenant, attempt_timeout_ms=1000))
        f.set_columns(old, started_at=f.now() - 60 * f.SECOND)
        f.renew(old)
        ready(tenant)
        assert (startable(tenant), f.state(old)) == ([], S.RUNNING)

    def test_a_canceled_and_pruned_call_in_between_does_not_end_the_wait(self, tenant: Tenant):
        only(tenant, ready(tenant))
        f.cancel(tenant, ready(tenant))
        prune("bursts")
        ready(tenant)
        assert startable(tenant) == []

    def test_the_calls_of_one_batch_wait_too(self, tenant: Tenant):
        only(tenant, ready(tenant))
        f.come_due(f.submit_many(tenant, 2, debounce=MINUTE)[-1])
        assert startable(tenant) == []

    def test_an_unknown_task_does_not_run_again_after_a_newer_call(self, tenant: Tenant):
        f.lose(old := only(tenant, ready(tenant)))
        f.finish(latest := only(tenant, ready(tenant)))
        assert_sound()
        f.reconcile(tenant, old, Decision.RETRY)
        assert (f.state(old), f.row(old).superseded_by) == (S.CANCELED, f.id_of(latest))
        assert_sound()

    def test_an_unknown_task_that_took_effect_is_not_superseded(self, tenant: Tenant):
        f.lose(old := only(tenant, ready(tenant)))
        only(tenant, ready(tenant))
        f.reconcile(tenant, old, Decision.SUCCEEDED)
        assert (f.state(old), f.row(old).superseded_by) == (S.SUCCEEDED, None)

    def test_a_child_does_not_wait_for_the_parent_that_waits_for_it(self, tenant: Tenant):
        parent = only(tenant, ready(tenant))
        child = ready(tenant, **f.child_of(parent))
        assert startable(tenant) == []
        f.wait(parent, children=True)
        only(tenant, child)


def replay_all(tenant: Tenant, key: str = "all") -> list[str]:
    """Returns the originals that a bulk replay selects, after retention has deleted the bursts that it may."""
    prune("bursts")
    items = replay_many(tenant.principal, ReplayCriteria(tenant.queue_id, REPLAYABLE), key=key, is_over=lambda: False)
    return [item.source_task_id for item in items]


class TestBulkReplayOfDebouncedTasks:
    @pytest.fixture
    def old(self, tenant: Tenant) -> str:
        f.finish(offer := only(tenant, ready(tenant)), Report.FAILED)
        return f.id_of(offer)

    @pytest.mark.each_engine
    def test_it_does_not_undo_a_later_call(self, tenant: Tenant, old: str):
        f.finish(only(tenant, ready(tenant)))
        assert replay_all(tenant) == []
        assert (f.state(old), f.row(old).superseded_by) == (S.FAILED, None)

    def test_it_takes_only_the_last_of_several_failed_calls(self, tenant: Tenant, old: str):
        f.finish(latest := only(tenant, ready(tenant)), Report.FAILED)
        assert replay_all(tenant) == [f.id_of(latest)]

    def test_it_takes_a_failed_replay_until_there_is_a_later_call(self, tenant: Tenant, old: str):
        for key in ("first", "second"):
            assert replay_all(tenant, key) == [old]
            f.finish(only(tenant, old := f.row(old).replayed_as), Report.FAILED)
        ready(tenant)
        assert replay_all(tenant) == []


class TestUnique:
    @pytest.fixture
    def old(self, tenant: Tenant) -> Any:
        return f.in_state(tenant, S.UNKNOWN, unique_key="k")

    def test_calls_after_an_interruption_share_a_new_task(self, tenant: Tenant, old: Any):
        (new,) = {f.submit(tenant, unique_key="k") for _ in range(5)}
        assert new != f.id_of(old)
        only(tenant, new)
        assert_sound()

    def test_the_new_task_waits_while_the_old_one_is_reported_running(self, tenant: Tenant, old: Any):
        f.renew(old)
        new = f.submit(tenant, unique_key="k")
        assert startable(tenant) == []
        f.finish(old, Report.FAILED)
        only(tenant, new)

    @pytest.mark.parametrize("is_canceled", [False, True])
    def test_the_new_task_waits_while_an_inquiry_is_due(self, tenant: Tenant, is_canceled: bool):
        worker = Worker(tenant, RECONCILES)
        old = worker.run(unique_key="k")
        if is_canceled:
            f.cancel(tenant, old)
        else:
            f.lose(old)
        new = f.submit(tenant, unique_key="k")
        if is_canceled:
            f.lose(old)
        f.come_due(new)
        assert startable(tenant) == []
        let_pass(DAY)
        worker.answer(Finding.NOT_DONE)
        if not is_canceled:
            f.finish(only(tenant, old))
        only(tenant, new)

    def test_a_retry_of_the_old_task_waits_for_the_new_one(self, tenant: Tenant, old: Any):
        new = only(tenant, f.submit(tenant, unique_key="k", retry=SLOW_RETRY))
        f.reconcile(tenant, old, Decision.RETRY)
        assert startable(tenant) == []
        f.finish(new, Report.FAILED)
        assert startable(tenant) == []
        f.come_due(new)
        f.finish(only(tenant, new))
        only(tenant, old)

    def test_a_call_joins_the_retry_of_the_old_task(self, tenant: Tenant, old: Any):
        f.finish(only(tenant, f.submit(tenant, unique_key="k")))
        prune("unique keys")
        f.reconcile(tenant, old, Decision.RETRY)
        only(tenant, old)
        assert f.submit(tenant, unique_key="k") == f.id_of(old)

    @pytest.mark.parametrize("is_pruned", [False, True])
    def test_the_retries_of_several_old_tasks_run_one_at_a_time(self, tenant: Tenant, is_pruned: bool):
        left = {f.id_of(f.in_state(tenant, S.UNKNOWN, unique_key="k")) for _ in range(3)}
        newest = f.submit(tenant, unique_key="k")
        for task_id in left:
            f.reconcile(tenant, task_id, Decision.RETRY)
        if is_pruned:
            f.cancel(tenant, newest)
            prune("unique keys")
        else:
            left.add(newest)
        while left:
            end_postponements()
            claimed = together([lambda: f.run_all(tenant, 1)] * 3)
            (running,) = [offer for offers in claimed for offer in offers] + startable(tenant)
            f.finish(running)
            left.remove(f.id_of(running))
        assert_sound()

    def test_a_new_task_waits_for_whichever_old_task_ran_last(self, tenant: Tenant, old: Any):
        f.in_state(tenant, S.UNKNOWN, unique_key="k")
        f.reconcile(tenant, old, Decision.RETRY)
        f.lose(retry := only(tenant, old))
        f.renew(retry)
        f.submit(tenant, unique_key="k")
        assert startable(tenant) == []
