"""The in-memory Orbit lists the workflows that a cancel has left half done, and can skip changed calls."""

import pytest
from django.contrib.auth.models import Group

from orbit_sdk import Cancelled, FailedPrecondition, InvalidArgument
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.defining import payloads
from tests.sdk.contrib.django.worker.test_workflow_call_faults import project as project
from tests.sdk.contrib.django.worker.test_workflow_call_faults import receipt, sent

pytestmark = pytest.mark.django_db


def stopped(project):
    return [task.task_id for task in project.orbit.list_tasks(stopped=True)]


def reopen():
    sent.append("reopened")


def closing(project, *, undoes=False):
    """The guide's `close_account`, which is canceled during its first step."""

    def empty_account():
        Group.objects.create(name="emptied")
        project.cancel()
        return 500

    def close_account(context):
        cents = context.using(atomic=True).step("empty", empty_account)
        try:
            context.using(once=True).step("pay out", receipt, cents)
        except Cancelled:
            if undoes:
                context.step("refund", receipt, "refund")
            raise

    return close_account


@pytest.mark.smoke
def test_an_account_that_is_emptied_and_unpaid_is_listed_until_a_replay_pays(project):
    project.start(closing(project))
    assert (sent, project.outcome, stopped(project)) == ([], "CANCELED", [project.task.task_id])
    project.orbit.replay_task("again", project.task.task_id)
    project.run(rounds=1)
    assert (sent, stopped(project)) == ([500], [])


def test_an_account_is_listed_if_its_worker_dies_just_after_the_commit(project):
    project.orbit.die_before_report("empty")
    project.start(closing(project))
    assert Group.objects.filter(name="emptied").count() == 1
    assert (project.outcome, stopped(project)) == ("CANCELED", [project.task.task_id])


def test_a_workflow_that_has_undone_its_work_is_not_listed(project):
    project.start(closing(project, undoes=True))
    assert (sent, project.outcome, stopped(project)) == (["refund"], "CANCELED", [])


def test_on_failure_runs_after_a_cancel_in_place_of_the_listing(project, monkeypatch):
    # Follow-up tasks are looked up in the registry that the fixture has replaced.
    monkeypatch.setattr(payloads, "DECLARED_TASKS", OrbitBackend.known_tasks)
    project.start(closing(project), on_failure=project.sender(reopen).task)
    project.run(rounds=1)
    assert (sent, project.outcome, stopped(project)) == (["reopened"], "CANCELED", [])


@pytest.mark.parametrize("once", [True, False])
def test_a_waiting_workflow_is_listed_after_a_once_step_until_it_is_dismissed(project, once):
    project.start(lambda context: (context.using(once=once).step("book", receipt, 1), context.sleep("pause", 9000)))
    project.cancel()
    assert bool(stopped(project)) == once
    if once:
        project.orbit.dismiss_task(project.task.task_id, project.task.revision, "undone by hand")
        assert stopped(project) == []
    else:
        with pytest.raises(FailedPrecondition):
            project.orbit.dismiss_task(project.task.task_id, project.task.revision, "undone by hand")


def test_a_replay_can_skip_a_changed_call(project):
    send, names = project.sender(), iter("abcde")

    def body(context):
        send(next(names))
        context.sleep("pause", 60)
        send("last")

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["a"], "STEP_CHANGED")
    assert [step.name for step in project.orbit.task_steps(project.task.task_id)] == ["pause"]
    with pytest.raises(InvalidArgument, match="starts over"):
        project.result.replay(steps=False, skip_changed_calls=True)
    project.orbit.replay_task("again", project.task.task_id, skip_changed_calls=True)
    project.run()
    assert (sent, project.outcome) == (["a", "last"], "SUCCEEDED")


def test_the_replay_of_a_task_with_an_entered_result_matches_calls_by_key(project):
    send, names = project.sender(), iter("abcde")

    def body(context):
        send(next(names))
        context.using(once=True).step("charge", lambda: 1 / 0)

    project.start(body)
    unknown = project.task
    project.orbit.reconcile_task(unknown.task_id, unknown.revision, "CONTINUE", "it was charged", step="charge")
    project.run()
    assert project.outcome == "STEP_CHANGED"
    project.orbit.replay_task("again", project.task.task_id)
    project.run()
    assert (sent, project.outcome) == (["a"], "SUCCEEDED")
