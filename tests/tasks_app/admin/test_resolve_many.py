"""The unknown outcomes page, resolving many tasks, and the actions that a list offers."""

import re
from typing import Any

import pytest
from django.test import Client

from tasks_app.admin.task_actions import resolve_selection
from tasks_app.admin.tasks import unknown_outcomes
from tasks_app.admin.tasks.task_list import TaskList
from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.models import AuditEntry, BulkOperation, Inquiry, Task
from tasks_app.states import InquiryKind, TaskState
from tests.support.admin.bulk import drawn, finished, kept
from tests.support.admin.operators import tied
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World, detail, text, url


def resolve(client: Client, query: str = "", decision: str = "RETRY", **form: Any) -> str:
    return text(finished(client, kept(client, f"{url('resolve')}?{query}", decision=decision, **form)))


def groups(client: Client, **query: str) -> list[Any]:
    return [group for card in client.get(url("unknown"), query).context["incidents"] for group in card["groups"]]


def still_unknown() -> set[str]:
    return set(Task.objects.filter(state="UNKNOWN").values_list("pk", flat=True))


def offered(client: Client, **query: str) -> set[str]:
    page = text(client.get(TASKS, query))
    buttons = {verb.lower() for verb in re.findall(r"(\w+) all that match", page)}
    buttons |= {"run_now"} if "Run all now" in page else set()
    assert set(re.findall(r'value="(\w+)_selected"', page)) == buttons
    assert ('name="_selected_action"' in page) == bool(buttons)
    return buttons


@pytest.mark.smoke
def test_one_group_is_resolved_with_an_audit_entry_for_each_task(world: World, operator):
    chosen = [world.unknown().pk for _ in range(2)]
    other_handler = f.submit(world.tenant, handler="a&b")
    f.lose(f.run_one(world.tenant, handlers=["a&b"]))
    f.finish(other_incident := world.started(), Report.UNKNOWN)
    shown = groups(operator)
    assert [(group.handler, group.tasks) for group in shown] == [("h", 2), ("a&b", 1), ("h", 1)]

    assert "2 of 2 resolved" in resolve(operator, shown[0].query, "FAILED")

    assert still_unknown() == {other_handler, f.id_of(other_incident)}
    audited = AuditEntry.objects.filter(action="task.reconcile_failed", actor=operator.user.username, reason="mended")
    assert sorted(entry.object_id for entry in audited) == chosen
    assert "1 of 1 resolved" in resolve(operator, shown[1].query)
    assert "Nothing is left to resolve" in text(operator.get(f"{url('unknown')}?{shown[0].query}"))


def test_the_incident_links_to_its_worker_and_back(world: World, viewer):
    worker, task = world.worker_session(session_id=world.tenant.session_id, worker_name="worker"), world.unknown()
    World(f.make_tenant()).unknown()
    for source, query in ((worker, f"?session={worker.pk}"), (task, f"?task={task.pk}")):
        assert url("unknown") + query in text(viewer.get(detail(source)))
        page = text(viewer.get(url("unknown") + query))
        assert page.count("A worker was lost") == 1 and detail(worker) in page


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("code", "heading", "in_list"),
    [("PROCESS_DIED", "these tasks died", "Process died: "), ("DRAIN_EXPIRED", "time to shut down", "at shutdown: ")],
)
def test_a_reported_loss_is_named(world: World, operator, viewer, code, heading, in_list):
    f.finish(offer := world.started(), Report.LEASE_ENDED, error_code=code, error_message="by <signal> 9")
    if code == "DRAIN_EXPIRED":
        f.lose(offer)

    assert in_list in text(viewer.get(TASKS))
    assert heading in text(viewer.get(url("unknown")))
    for address in (url("unknown"), detail(Task.objects.get(pk=f.id_of(offer)))):
        assert b"&lt;signal&gt; 9" in operator.get(address).content
        assert b"signal&gt; 9" not in viewer.get(address).content
    Task.objects.update(is_sensitive=True)
    assert b"signal&gt; 9" not in operator.get(url("unknown")).content


def test_a_dead_letter_shows_how_its_process_died(world: World, operator):
    offer = f.running(world.tenant, retry=RetryPolicy.safe(max_attempts=1))
    f.finish(offer, Report.LEASE_ENDED, error_code="PROCESS_DIED", error_message="by signal 9")

    assert "by signal 9" in text(operator.get(TASKS, {"attention": "DEAD"}))


def test_the_pager_reaches_every_incident(world: World, viewer, monkeypatch):
    world.unknown()
    f.finish(world.started(), Report.UNKNOWN)
    first, second = groups(viewer)
    monkeypatch.setattr(unknown_outcomes, "INCIDENTS_PER_PAGE", 1)
    assert [groups(viewer, page=page) for page in ("1", "2", "3", "x")] == [[first], [second], [second], [first]]
    pages = [text(viewer.get(url("unknown"), {"page": page})) for page in (1, 2)]
    links = [re.findall(r'href="([^"]*)" rel="(prev|next)"', page) for page in pages]
    assert links == [[("?page=2", "next")], [("?page=1", "prev")]]


def test_only_ticked_tasks_are_resolved(world: World, operator):
    ticked, other = world.unknown(), world.unknown()
    response = operator.post(TASKS, {"action": "resolve_selected", "_selected_action": [ticked.pk, world.ready().pk]})
    assert "1 of 1 resolved" in text(finished(operator, kept(operator, response["Location"], decision="SUCCEEDED")))
    assert still_unknown() == {other.pk}


def test_a_changed_task_is_listed_and_a_later_one_is_left_alone(world: World, operator):
    changed, _unchanged = world.unknown(), world.unknown()
    form = drawn(operator, url("resolve")) | {"decision": "RETRY"}
    f.reconcile(world.tenant, changed.pk, Decision.RETRY)
    f.lose(f.run_one(world.tenant))
    later = world.unknown()

    (address,) = {operator.post(url("resolve"), form)["Location"] for _ in range(2)}

    page = text(finished(operator, f"{address}?show=skipped"))
    assert "1 of 2 resolved" in page and changed.pk in page
    assert still_unknown() == {changed.pk, later.pk}
    assert "already sent with other values" in text(operator.post(url("resolve"), form | {"decision": "FAILED"}))


def test_a_task_with_an_open_step_is_never_marked_as_succeeded(world: World, operator):
    half_done, _plain = world.half_done(), world.unknown()
    assert "has an open step" in resolve(operator, decision="SUCCEEDED")
    assert still_unknown() == {half_done.pk}
    page = text(operator.get(url("resolve")))
    assert "charge the card" in page and 'value="SUCCEEDED"' not in page


def test_a_task_that_resolves_itself_is_decided_only_on_request(world: World, operator):
    asked, _waiting = world.unknown(), world.unknown()
    times = dict.fromkeys(("opened_at", "heard_at", "runs_until", "due_at"), f.now())
    of_task = {"task": asked, "queue_id": asked.queue_id, "handler_ref": asked.handler_id}
    Inquiry.objects.create(kind=InquiryKind.TASK, after_ms=0, asks=0, **of_task, **times)
    assert [(group.tasks, group.automatic) for group in groups(operator)] == [(2, 1)]
    listed = text(operator.get(TASKS))
    assert "Resolving automatically" in listed and "Worker lost: worker" in listed

    resolve(operator)
    assert still_unknown() == {asked.pk} and "No action needed" in text(operator.get(url("unknown")))
    resolve(operator, automatic="on")
    assert not still_unknown()


def test_limits_are_stated(world: World, operator, monkeypatch):
    monkeypatch.setattr(resolve_selection, "FORM_TASKS_MAX", 1)
    monkeypatch.setattr(unknown_outcomes, "FILTERED_TASKS_MAX", 2)
    for _ in range(3):
        world.unknown()
    assert "for the other 2" in text(operator.get(url("resolve")))
    assert "Only the oldest 2 tasks" in text(operator.get(f"{TASKS}?{groups(operator)[0].query}"))


def test_resolving_needs_the_permission_and_a_complete_form_of_ones_own(world: World, operator, viewer, administrator):
    world.unknown()
    form = drawn(operator, url("resolve")) | {"decision": "RETRY"}
    assert url("resolve") not in text(viewer.get(url("unknown"))) and not offered(viewer)
    assert [client.post(url("resolve"), form).status_code for client in (viewer, administrator)] == [403, 403]
    for field, value in (("decision", "CONTINUE"), ("reason", " ")):
        assert list(operator.post(url("resolve"), form | {field: value}).context["form"].errors) == [field]
    assert not BulkOperation.objects.exists()


def test_a_restricted_operator_reaches_only_their_own_tasks(world: World, operator):
    foreign = World(f.make_tenant()).unknown()
    (group,), earlier_form = groups(operator), drawn(operator, url("resolve"))
    world.unknown()
    tied(operator, world)
    assert not groups(operator, task=foreign.pk)
    assert "No matching task" in text(operator.get(f"{url('resolve')}?{group.query}"))
    assert operator.post(url("resolve"), earlier_form | {"decision": "RETRY"}).status_code == 200
    assert "1 of 1 resolved" in resolve(operator)
    assert still_unknown() == {foreign.pk}


def test_the_list_of_each_state_offers_only_what_can_work(world: World, operator, monkeypatch):
    expected = {state: {"cancel"} for state in ("READY", "RESERVED", "RUNNING")} | {"SCHEDULED": {"run_now", "cancel"}}
    expected |= {"UNKNOWN": {"resolve", "cancel"}, "FAILED": {"replay", "dismiss"}, "SUCCEEDED": set()}
    expected |= {"CANCELED": {"replay"}, "EXPIRED": {"replay"}}
    for state in TaskState:
        f.in_state(f.make_tenant(), state)
        assert offered(operator, state__exact=state) == expected[state], state
    monkeypatch.setattr(TaskList, "list_per_page", 1)
    world.unknown()
    assert offered(operator, attention="UNKNOWN") == {"resolve", "cancel"}
    assert offered(operator) == {"resolve", "replay", "dismiss", "run_now", "cancel"}


def test_a_replayed_task_is_offered_no_action(world: World, operator):
    world.retried()
    assert offered(operator, state__exact="FAILED") == set()


def test_a_list_of_several_states_and_pages_offers_the_actions_of_each_state(world: World, operator, monkeypatch):
    monkeypatch.setattr(TaskList, "list_per_page", 1)
    world.retried()

    assert "replay" in offered(operator, state__exact=["FAILED", "SCHEDULED"])
    assert "cancel" in offered(operator, state__exact=["SCHEDULED", "FAILED"])
