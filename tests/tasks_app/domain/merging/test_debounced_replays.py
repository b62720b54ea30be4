"""A replay never writes a debounced call's arguments over those of a later call."""

from dataclasses import replace

import pytest

from tasks_app import errors
from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.cancels.standing_cancels import Criteria, StandingCancel
from tasks_app.domain.controls import replays
from tasks_app.domain.core.submission.submission import accept
from tasks_app.domain.workflows.inheritance import Edits
from tasks_app.models import Burst
from tasks_app.states import TaskState
from tests.support.domain.debounce import MINUTE, debounced, ready, successors
from tests.tasks_app import factories as f
from tests.tasks_app.domain.merging.test_earlier_runs import only, replay_all
from tests.tasks_app.factories import Tenant

pytestmark = [pytest.mark.database, pytest.mark.each_engine]
CANCEL = StandingCancel(0, Criteria(), SYSTEM, None)


def failed(tenant: Tenant) -> str:
    task_id = ready(tenant)
    f.finish(f.run_one(tenant), Report.FAILED)
    return task_id


def replay(tenant: Tenant, task_id: str, key: str = "again", **options) -> str:
    return replays.replay(tenant.principal, task_id, key=key, **options).task_id


def ended_in_outbox(tenant: Tenant, how: str) -> str:
    submission = f.submission_of(tenant, debounce=MINUTE, expires_in_ms=120_000)
    changes = {"canceled_by": CANCEL} if how == "canceled" else {"enqueued_at": f.now() - 3_600_000_000}
    return accept(tenant.principal, replace(submission, **changes)).receipt.task_id


@pytest.mark.parametrize("options", [{}, {"steps": False}, {"edits": Edits(payload="1")}])
@pytest.mark.parametrize("later", ["waits", "has succeeded", "has succeeded and is forgotten"])
def test_a_replay_is_refused_after_a_later_call(tenant: Tenant, later: str, options: dict):
    old = failed(tenant)
    ready(tenant)
    if later != "waits":
        f.finish(f.run_one(tenant))
    if later == "has succeeded and is forgotten":
        Burst.objects.all().delete()
    with f.refused(errors.FailedPrecondition, "not the latest call"):
        replay(tenant, old, **options)


def test_a_replaced_task_is_not_replayed(tenant: Tenant):
    replaced, _ = debounced(tenant), debounced(tenant)
    with f.refused(errors.FailedPrecondition, "not the latest call"):
        replay(tenant, replaced)


@pytest.mark.parametrize("in_bulk", [False, True])
def test_a_later_call_replaces_a_waiting_replay(tenant: Tenant, in_bulk: bool):
    old = failed(tenant)
    replay_all(tenant) if in_bulk else replay(tenant, old)
    later = debounced(tenant)
    assert successors(f.row(old).replayed_as) == [later]


def test_a_later_call_waits_for_a_running_replay(tenant: Tenant):
    replay(tenant, failed(tenant))
    running = f.run_one(tenant)
    later = ready(tenant)
    assert f.claim_ids(tenant) == []
    f.finish(running)
    assert f.id_of(only(tenant, later)) == later


def test_a_repeated_request_gets_its_replay_after_a_later_call(tenant: Tenant):
    first = replay(tenant, old := failed(tenant))
    debounced(tenant)
    assert replay(tenant, old) == first


def test_the_original_of_an_undone_replay_can_be_replayed(tenant: Tenant):
    replay(tenant, old := failed(tenant))
    replays.undo(tenant.principal, old, actor=SYSTEM)
    assert f.state(replay(tenant, old, "once more")) is TaskState.READY


@pytest.mark.parametrize("has_later_call", [False, True])
def test_a_failed_replay_of_release_2_0_belongs_to_its_originals_key(tenant: Tenant, has_later_call: bool):
    stored = replay(tenant, old := failed(tenant), steps=False)
    f.set_columns(stored, is_debounced=None)
    Burst.objects.update(task_id=old)
    f.finish(f.run_one(tenant), Report.FAILED)
    if not has_later_call:
        assert replay_all(tenant) == [stored]
    later = debounced(tenant)
    if has_later_call:
        assert replay_all(tenant) == []
        with f.refused(errors.FailedPrecondition, "not the latest call"):
            replay(tenant, stored, "once more")
    else:
        assert successors(f.row(stored).replayed_as) == [later]


@pytest.mark.parametrize("how", ["canceled", "expired"])
def test_a_call_that_ended_in_the_outbox_can_be_replayed(tenant: Tenant, how: str):
    assert f.state(replay(tenant, ended_in_outbox(tenant, how))) is TaskState.READY


def test_a_call_that_was_canceled_in_the_outbox_does_not_outdate_a_failed_task(tenant: Tenant):
    old = failed(tenant)
    ended_in_outbox(tenant, "canceled")
    assert f.state(replay(tenant, old)) is TaskState.READY
