"""The ordinary tasks of a bulk action share transactions, and end as if each had been handled alone."""

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from tasks_app.contract import gathers
from tasks_app.contract.rulings import Report
from tasks_app.domain import unknown
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls import bulk_actions, replays
from tasks_app.domain.controls.bulk_actions import Dismiss, Reconcile, Replay, Verb
from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.errors import AlreadyExists, FailedPrecondition, NotFound, OrbitError, QueueFull
from tasks_app.models import Step, Task
from tasks_app.states import TaskState
from tests.support.database_proxy import DatabaseProxy, Loss, When
from tests.support.domain import dead_letters
from tests.support.domain.statement_count import statements
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

REPLAY = Replay(SYSTEM, "mended", "bulk-")
DISMISS = Dismiss(SYSTEM, "not needed")
RETRY = Reconcile(SYSTEM, "not done", Decision.RETRY)


def failed(tenant: Tenant, count: int) -> list[str]:
    task_ids = [f.submit(tenant, retry=f.SAFE_AT_ONCE) for _ in range(count)]
    while offers := f.run_all(tenant, 32):
        attempts.move([f.report_of(offer, Report.FAILED, retryable=False) for offer in offers])
    return task_ids


def lost(tenant: Tenant, count: int) -> list[str]:
    return [f.id_of(f.in_state(tenant, TaskState.UNKNOWN)) for _ in range(count)]


def seen(task_ids: Sequence[str]) -> dict[str, int]:
    return {task_id: f.row(task_id).revision for task_id in task_ids}


def run(tenant: Tenant, verb: Verb, selection: bulk_actions.Selection) -> dict[str, Any]:
    results = bulk_actions.run(tenant.principal, verb, selection, is_over=lambda: False).complete().results
    assert list(results) == list(selection)
    return results


def interfere(monkeypatch: pytest.MonkeyPatch, module: object, name: str, action: Callable[[], object]) -> None:
    """Runs `action` just before the function."""
    function = getattr(module, name)

    def overtaken(*arguments: Any, **options: Any) -> Any:
        action()
        return function(*arguments, **options)

    monkeypatch.setattr(module, name, overtaken)


@pytest.mark.server_only("statements are counted on their way to a server")
@pytest.mark.parametrize(
    ("verb", "make", "action", "limit"),
    [
        (REPLAY, failed, "task.replayed", 30),
        (DISMISS, failed, "task.dismiss", 15),
        (RETRY, lost, "task.reconcile_retry", 15),
        (Reconcile(SYSTEM, "refused", Decision.FAILED), lost, "task.reconcile_failed", 20),
    ],
    ids=["replay", "dismiss", "retry", "fail"],
)
@pytest.mark.parametrize("count", [7, 50])
def test_the_statements_of_a_page_are_bounded(
    tenant: Tenant, proxy: DatabaseProxy, verb: Verb, make: Any, action: str, limit: int, count: int
) -> None:
    selection = seen(make(tenant, count))
    before = statements(proxy)
    run(tenant, verb, selection)
    used = statements(proxy) - before - 1
    entries = f.rows_of("orbit_audit_entry", "action = %s", [action])
    assert sorted((entry.object_id, entry.revision_before) for entry in entries) == sorted(selection.items())
    assert used <= limit


def test_replays_keep_their_order_and_what_they_inherit(tenant: Tenant) -> None:
    (first_task,) = failed(tenant, 1)
    corrected = dead_letters.replay(tenant, first_task, edits=replays.Edits(payload="{}"))
    f.finish(f.run_one(tenant), Report.FAILED, retryable=False)
    (plain,) = failed(tenant, 1)
    f.submit(tenant)
    (offer,) = f.claim(tenant).offers
    f.start_knowing_steps(tenant, offer)
    f.step(offer, "price", result="1")
    f.finish(offer, Report.FAILED, retryable=False)
    selection = seen([corrected, plain, f.id_of(offer), *failed(tenant, 2)])

    new_ids = [receipt.task_id for receipt in run(tenant, REPLAY, selection).values()]

    assert new_ids == sorted(new_ids) == [f.row(task_id).replayed_as for task_id in selection]
    assert [f.row(task_id).first_task_id for task_id in new_ids] == [first_task, *list(selection)[1:]]
    assert [bool(f.row(task_id).is_corrected) for task_id in new_ids] == [True, False, False, False, False]
    assert Step.objects.filter(task_id=new_ids[2], name="price").exists()
    with f.nothing_changes():
        assert [receipt.task_id for receipt in run(tenant, REPLAY, selection).values()] == new_ids


def test_a_task_with_an_unrecorded_gather_is_left_to_a_single_replay(tenant: Tenant) -> None:
    selection = seen(task_ids := failed(tenant, 2))
    f.accept(tenant, key=f"{gathers.key_prefix(task_ids[1])}0")
    with f.nothing_changes():
        assert REPLAY.apply_together(tenant.principal, selection) == {}


def test_only_the_replays_that_fit_the_queue_mark_their_originals(tenant: Tenant) -> None:
    selection = seen(failed(tenant, 4))
    f.change_queue(tenant, max_unfinished=2)
    results = run(tenant, REPLAY, selection)
    assert [isinstance(result, QueueFull) for result in results.values()] == [False, False, True, True]
    assert [f.row(task_id).replayed_as is None for task_id in selection] == [False, False, True, True]


def test_a_replay_just_before_the_lock_refuses_only_its_task(tenant: Tenant, monkeypatch: pytest.MonkeyPatch) -> None:
    selection = seen(task_ids := failed(tenant, 3))
    interfere(monkeypatch, replays, "accept_some", lambda: dead_letters.replay(tenant, task_ids[1]))
    results = run(tenant, REPLAY, selection)
    assert [isinstance(result, AlreadyExists) for result in results.values()] == [False, True, False]
    assert Task.objects.filter(replayed_from__isnull=False).count() == 3


def test_a_late_report_just_before_the_lock_refuses_only_its_task(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch
) -> None:
    offers = [f.in_state(tenant, TaskState.UNKNOWN) for _ in range(3)]
    interfere(monkeypatch, unknown, "resolve_together", lambda: f.finish(offers[1]))
    results = run(tenant, RETRY, seen([f.id_of(offer) for offer in offers]))
    assert isinstance(results[f.id_of(offers[1])], FailedPrecondition)
    assert [f.state(offer) for offer in offers] == ["READY", "UNKNOWN", "READY"]


@pytest.mark.parametrize(("verb", "make"), [(REPLAY, failed), (DISMISS, failed), (RETRY, lost)])
def test_the_tasks_of_another_tenant_are_not_found(tenant: Tenant, verb: Verb, make: Any) -> None:
    selection, stranger = seen(make(tenant, 2)), f.make_tenant()
    with f.nothing_changes():
        assert [type(result) for result in run(stranger, verb, selection).values()] == [NotFound, NotFound]


@pytest.mark.server_only("answers of COMMIT are lost between a client and a server")
@pytest.mark.parametrize("when", When)
@pytest.mark.parametrize(
    ("verb", "make", "event"),
    [(REPLAY, failed, "REPLAYED"), (DISMISS, failed, "DISMISSED"), (RETRY, lost, "RECONCILED")],
)
def test_a_batch_whose_answer_was_lost_is_applied_once(
    tenant: Tenant, proxy: DatabaseProxy, when: When, verb: Verb, make: Any, event: str
) -> None:
    selection = seen(make(tenant, 3))
    proxy.lose(Loss(when))
    results = run(tenant, verb, selection)
    assert not any(isinstance(result, OrbitError) for result in results.values())
    assert [f.events_of(task_id).count(event) for task_id in selection] == [1, 1, 1]
