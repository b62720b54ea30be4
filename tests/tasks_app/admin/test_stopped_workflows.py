"""A workflow that a cancel has ended after a once-only or atomic step needs an operator."""

import html
import re
from concurrent.futures import Future
from contextlib import suppress

import pytest

from orbit_sdk import FailedPrecondition
from orbit_sdk.cli.invocation import Invocation
from orbit_sdk.cli.root import run
from orbit_sdk.encoding.jsoncodec import Numbers
from orbit_sdk.worker.workflows.journal import Journal
from tasks_app.contract.limits import EndingKind
from tasks_app.contract.rulings import Report
from tasks_app.domain import deletion
from tasks_app.domain.alerts import problems
from tasks_app.domain.controls import replays
from tasks_app.domain.core.ledger import watches
from tasks_app.domain.reports import attention
from tasks_app.domain.upkeep import erasure
from tasks_app.models import Queue, StoppedWorkflow, Task
from tasks_app.rules.attempt_items import StepEvent
from tests.support.admin import bulk
from tests.support.admin.lists import found
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import prune, retain
from tests.support.sdk.in_process import client_of as api_of
from tests.tasks_app import books
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World, detail, send, task, text

STOPPED = "?attention=STOPPED"


def after_step(world: World, kind: str = "atomic", **fields):
    offer = f.running(world.tenant, **fields)
    if kind in ("once", "refused"):
        f.step(offer, "empty", StepEvent.BEGUN)
    if kind == "refused":
        f.step(offer, "empty", StepEvent.UNDONE)
    else:
        f.step(offer, "empty", result="500", is_atomic=kind == "atomic")
    f.step(offer, "look up", result="1")
    return offer


def waiting(world: World, kind: str = "atomic", **fields) -> str:
    offer = after_step(world, kind, **fields)
    f.wait(offer, "approved")
    return f.id_of(offer)


def stopped(world: World, **fields) -> Task:
    task_id = waiting(world, **fields)
    f.cancel(world.tenant, task_id)
    return task(task_id)


def listed(world: World, **filters) -> set[str]:
    return {one.task_id for one in api_of(world.tenant)[0].list_tasks(stopped=True, **filters)}


@pytest.mark.parametrize(("kind", "count"), [("once", 1), ("atomic", 1), ("repeatable", 0), ("refused", 0)])
def test_only_a_step_with_a_lasting_effect_counts(world: World, kind, count):
    f.cancel(world.tenant, waiting(world, kind))
    assert (len(listed(world)), attention.stopped_workflows().count) == (count, count)
    assert attention.stopped_workflows(frozenset({"another application"})).count == 0


@pytest.mark.each_engine
@pytest.mark.parametrize(("ending", "count"), [("commits", 1), ("rolls back", 0)])
def test_an_atomic_step_counts_even_if_its_worker_dies_before_the_report(world: World, ending, count):
    offer = f.running(world.tenant, retry=f.SAFE)

    def report(name, event, text, wait=None, *, is_atomic=False):
        f.step(offer, name, result=text)
        committed = Future()
        committed.set_result(None)
        return committed

    with suppress(ValueError), Journal({}, report, Numbers.EXACT).announcing_commit():
        if ending == "rolls back":
            raise ValueError
    f.cancel(world.tenant, offer)
    f.lose(offer)
    assert (task(f.id_of(offer)).state, len(listed(world))) == ("CANCELED", count)


@pytest.mark.parametrize("ending", ["canceled", "undone", "waits", "lost"])
def test_a_running_workflow_counts_unless_it_has_undone_its_work(world: World, ending):
    offer = after_step(world, retry=f.SAFE)
    f.cancel(world.tenant, offer)
    if ending == "waits":
        f.wait(offer, "approved")
    elif ending == "lost":
        f.lose(offer)
    else:
        f.finish(offer, Report.CANCELED, has_undone=ending == "undone")
    assert (f.state(offer), bool(listed(world))) == ("CANCELED", ending != "undone")


def test_on_failure_takes_the_operators_place(world: World):
    task_id = waiting(world)
    handlers = [task(task_id).handler.handler]
    watches.watch(world.tenant.principal, EndingKind.FAILURE, handlers)
    f.cancel(world.tenant, task_id)
    endings = watches.watch(world.tenant.principal, EndingKind.FAILURE, handlers)
    assert ([ending.task_id for ending in endings], listed(world)) == ([task_id], set())


def test_a_cancel_of_a_tree_counts_the_children(world: World):
    parent = f.running(world.tenant)
    child_id = waiting(world, **f.child_of(parent))
    api_of(world.tenant)[0].cancel_task(f.id_of(parent), str(f.row(parent).revision), children=True)
    assert listed(world) == {child_id}


def test_the_command_line_dismisses_what_a_cancel_by_tag_has_stopped(world: World, monkeypatch, capsys):
    other, tagged = stopped(world), {waiting(world, tags=("order:7",)) for _ in range(2)}
    monkeypatch.setattr(Invocation, "client", api_of(world.tenant)[0])
    assert run(["task", "cancel-all", "--tag", "order:7", "--reason", "withdrawn", "--yes"]) == 0
    assert listed(world, tag="order:7") == tagged
    assert run(["task", "dismiss-stopped", "--tag", "order:7", "--reason", "refunded"]) == 0
    assert "2 dismissed" in capsys.readouterr().out
    assert listed(world) == {other.pk}


def test_a_bulk_cancels_workflows_are_dismissed_together(world: World, operator):
    earlier, task_ids = stopped(world), {waiting(world) for _ in range(3)}
    harmless = waiting(world, "repeatable")
    page = text(bulk.finished(operator, bulk.kept(operator, bulk.confirmation("cancel", ""))))
    query = html.unescape(re.search(r'href="[^"?]*(\?attention=STOPPED[^"]*)"', page)[1])
    assert set(found(operator, query)) == task_ids
    assert "Dismiss all that match" in text(operator.get(TASKS + query))
    assert "3 of 3 dismissed" in text(bulk.finished(operator, bulk.kept(operator, bulk.confirmation("dismiss", query))))
    assert found(operator, STOPPED) == [earlier.pk]

    # A bulk replay leaves out what was dismissed.
    bulk.finished(operator, bulk.kept(operator, bulk.confirmation("replay", "?state__exact=CANCELED")))
    assert set(Task.objects.exclude(replayed_as=None).values_list("pk", flat=True)) == {earlier.pk, harmless}


def test_the_filtered_list_can_be_replayed(world: World, operator):
    dead, workflow = world.failed(), stopped(world)
    bulk.finished(operator, bulk.kept(operator, bulk.confirmation("replay", STOPPED)))
    assert (bool(task(workflow.pk).replayed_as), task(dead.pk).replayed_as, listed(world)) == (True, None, set())


def test_the_site_shows_it_until_it_is_dismissed(world: World, operator):
    workflow = stopped(world, sensitive=True)
    assert "Stopped workflows" in text(operator.get("/admin/"))
    assert "canceled halfway" in text(operator.get(detail(workflow)))
    queue = Queue.objects.get(pk=workflow.queue_id)
    assert ["stopped workflows" in str(objection) for objection in deletion._tasks_in_the_way(queue)] == [True]
    assert send(operator, "task.dismiss", workflow).status_code == 302
    assert "canceled halfway" not in text(operator.get(detail(workflow)))
    assert "Stopped workflows" not in text(operator.get("/admin/"))
    erasure.erase_due()
    assert task(workflow.pk).erased_at is not None


def test_a_dismissal_can_be_repeated_but_needs_a_stopped_workflow(world: World):
    workflow, harmless, api = stopped(world), stopped(world, kind="repeatable"), api_of(world.tenant)[0]
    for _ in range(2):
        api.dismiss_task(workflow.pk, str(workflow.revision), "refunded")
    assert f.events_of(workflow.pk).count("DISMISSED") == 1
    with pytest.raises(FailedPrecondition, match="stopped workflow"):
        api.dismiss_task(harmless.pk, str(harmless.revision), "refunded")


def test_it_returns_if_its_replay_is_undone_and_passes_to_a_canceled_replay(world: World):
    workflow, principal = stopped(world), world.tenant.principal
    replays.replay(principal, workflow.pk, key="first")
    replays.undo(principal, workflow.pk, actor=principal.actor)
    assert listed(world) == {workflow.pk}
    replay_id = replays.replay(principal, workflow.pk, key="second").task_id
    f.cancel(world.tenant, replay_id)
    assert listed(world) == {replay_id}


def test_an_alert_links_to_the_list(world: World):
    stopped(world)
    namespace_id = world.tenant.principal.namespace_id
    summary = problems.summarize(namespace_id, problems.Kind.DEAD_LETTERS, problems.dead_letters(namespace_id))
    assert summary.subject.startswith("1 workflow was canceled halfway")
    assert STOPPED in summary.link


def test_it_is_kept_as_long_as_a_dead_letter(world: World, settings, in_days, monkeypatch):
    monkeypatch.setattr(books, "assert_balanced", lambda: None)  # The books know no retention.
    retain(settings, TASKS=7, DEAD_LETTERS=30)
    workflow, _harmless = stopped(world), stopped(world, kind="repeatable")
    in_days(10, prune)
    assert list(Task.objects.values_list("pk", flat=True)) == [workflow.pk]
    in_days(40, prune)
    assert (Task.objects.count(), StoppedWorkflow.objects.count()) == (0, 0)
