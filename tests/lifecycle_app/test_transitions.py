"""The guards of the one module that moves intents: an update that does not match what was read changes nothing.

The rows are locked when they are moved, so no caller can meet these; they are the last word should a lock be forgotten.
"""

from collections.abc import Callable

import pytest

from lifecycle_app.domain import transitions
from lifecycle_app.domain.transitions import AuditContext, IllegalMove, StaleGuard
from lifecycle_app.models import LifecycleTask, OperationIntent
from lifecycle_app.states import Decision, DisplayStatus, IntentState
from tasks_app import ids
from tasks_app.databases.transactions import Tx, run_transaction
from tests.lifecycle_app.site import ACTOR, GID, Site

S = IntentState
CONTEXT = AuditContext(ACTOR, "operation.test")
Act = Callable[[Tx, OperationIntent], object]


def deleting(tx: Tx, intent: OperationIntent) -> None:
    transitions.move(tx, intent, S.DELETE_PENDING, CONTEXT, delete_operation_id=ids.new_id(tx.now_us))


def updating(tx: Tx, intent: OperationIntent) -> None:
    transitions.update(tx, intent, last_revision=9)


def releasing(tx: Tx, intent: OperationIntent) -> None:
    transitions.release(tx, intent, CONTEXT)


def refused(site: Site, error: type[Exception], act: Act) -> None:
    """What is done to the locked intent raises, and leaves everything as it was."""
    before = site.everything()

    def run(tx: Tx) -> None:
        intent = transitions.lock_intent(site.namespace_id, GID)
        assert intent is not None
        act(tx, intent)

    with pytest.raises(error):
        run_transaction(run)
    assert site.everything() == before


@pytest.mark.parametrize(
    "behind",
    [{"operation_id": "f" * 32}, {"state": "SUBMITTING", "submitted_at": None}],
    ids=["another generation", "another state"],
)
@pytest.mark.parametrize("act", [deleting, updating, releasing])
def test_what_changed_behind_the_reader_is_not_changed(site: Site, act: Act, behind: dict[str, object]):
    site.unknown(GID) if act is releasing else site.submitted(GID)

    def late(tx: Tx, intent: OperationIntent) -> None:
        OperationIntent.objects.filter(intent_id=intent.intent_id).update(**behind)
        act(tx, intent)

    refused(site, StaleGuard, late)


def test_a_row_that_shows_something_else_by_now_is_not_changed(site: Site):
    site.submitted(GID)

    def late(tx: Tx, intent: OperationIntent) -> None:
        task = transitions.lock_task(intent)
        LifecycleTask.objects.filter(task_id=task.task_id).update(status=DisplayStatus.COMPRESSING.value)
        transitions.set_status(tx, intent, task, DisplayStatus.DOWNLOADING)

    refused(site, StaleGuard, late)


@pytest.mark.parametrize("act", ["release", "mark_deleted"])
def test_a_row_that_is_gone_by_now_takes_nothing_with_it(site: Site, act: str):
    site.unknown(GID) if act == "release" else site.submitted(GID)
    if act == "mark_deleted":
        site.delete(GID)

    def late(tx: Tx, intent: OperationIntent) -> None:
        LifecycleTask.objects.filter(task_id=intent.task_id).delete()
        getattr(transitions, act)(tx, intent, CONTEXT)

    refused(site, StaleGuard, late)


def test_a_move_outside_the_table_is_refused(site: Site):
    site.submitted(GID)
    for to in (S.RESERVED, S.SUBMITTING, S.UNKNOWN, S.DELETED, S.SUBMITTED):
        refused(site, IllegalMove, lambda tx, intent, to=to: transitions.move(tx, intent, to, CONTEXT))


def test_what_is_certain_is_not_released(site: Site):
    site.submitted(GID)
    refused(site, IllegalMove, releasing)
    site.delete(GID)
    refused(site, IllegalMove, releasing)
    site.reconcile(GID, Decision.DELETED)
    refused(site, IllegalMove, releasing)
