"""A cancel that takes many transactions starts none of its tasks, holds up nothing else, and is harmless to repeat."""

import pytest
from django.contrib.auth.models import User
from django.db import transaction
from django.test import Client

from orbit_project.config.setting_values import OutboxConfig
from orbit_project.serving.outboxes import Outbox
from orbit_sdk import Debounce, SubmitTask
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import entries, tag_cancels
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.relay.relay import Relay
from orbit_sdk.tasks.reading import TaskReader
from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.workflows import trees
from tasks_app.domain.workflows.children import ParentWaker
from tasks_app.models import Event, Namespace, Task
from tests.support.admin.bulk import drawn, run_operations
from tests.support.sdk.in_process import client_of
from tests.support.sdk.relays import collected_database
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import url

pytestmark = [
    pytest.mark.database,
    pytest.mark.each_engine,
    pytest.mark.slow,
    pytest.mark.usefixtures("transactional_db"),
]
TAG, HOUR_MS = "order", 3_600_000
TAGGED = {"tags": (TAG,)}
WAYS = ("cancel_all", "cancel_all_in_server", "loop", "filter", "site")
MORE_THAN_A_BATCH = {"filter": 510, "site": 60}


class OldestFirstReader(TaskReader):
    """Lists tasks in the order in which a project with `NODE` reads them."""

    def cancelable_with_tag(self, tag):
        return dict(sorted(super().cancelable_with_tag(tag).items()))


class Project:
    """A tenant with an outbox, and the ways to cancel its tagged tasks."""

    def __init__(self, tenant):
        self.tenant = tenant
        self.client, self.transport = client_of(tenant)
        self.send = Relay(self.client).run_once

    def use_relay_in_server(self):
        namespace = Namespace.objects.get(pk=self.tenant.namespace_id)
        self.send = Outbox(OutboxConfig(f"{namespace.application.name}/{namespace.name}", collected_database())).send

    def enqueue(self, key, **fields):
        entries.add(key, SubmitTask(self.tenant.queue_id, "h", None, **fields))

    def control(self, task_id):
        return OutboxControl(task_id, lambda: self.client)

    def store_cancel_all(self):
        tag_cancels.cancel_all(OldestFirstReader(self.client), TAG, "withdrawn", "")

    def deliver(self):
        for _ in range(100):
            self.send()
            if not OutboxCommand.objects.filter(state="PENDING").exists():
                return
        pytest.fail("the relay did not deliver the commands")

    def cancel(self, way):
        if way == "filter":
            return self.client.cancel_tasks(tag=TAG, children=True)
        if way == "site":
            self.store_cancel_in_site(f"tag={TAG}")
            return run_operations()
        if way == "loop":
            with transaction.atomic():
                for task in sorted(self.client.list_tasks(tag=TAG, page_size=200), key=lambda task: task.task_id):
                    self.control(task.task_id).cancel(None)
        else:
            self.store_cancel_all()
        if way == "cancel_all_in_server":
            self.use_relay_in_server()
        return self.deliver()

    def store_cancel_in_site(self, query):
        site, address = Client(), f"{url('bulk', 'cancel')}?{query}"
        site.force_login(User.objects.get_or_create(username="boss", is_staff=True, is_superuser=True)[0])
        assert site.post(address, {**drawn(site, address), "children": "on"}).status_code == 302

    def fill(self, way):
        """Submits enough tagged tasks to put the next one into another batch."""
        return f.submit_many(self.tenant, MORE_THAN_A_BATCH.get(way, 210), delay_ms=HOUR_MS, **TAGGED)


@pytest.fixture
def project(tenant):
    return Project(tenant)


@pytest.fixture
def after_each_change(monkeypatch):
    """Registers a function that runs after each later transaction that changes tasks, as another process could."""
    flush, running = Ledger.flush, []

    def register(function):
        def run():
            if not running:
                running.append(True)
                function()
                running.clear()

        def flush_and_run(ledger, **options):
            flush(ledger, **options)
            ledger.tx.after_commit(run)

        monkeypatch.setattr(Ledger, "flush", flush_and_run)

    return register


@pytest.fixture
def watch_ready(after_each_change):
    """Returns a set that collects the tasks that are READY at any later moment."""

    def watch():
        ready = set()

        def look():
            ParentWaker().step()
            ready.update(Task.objects.filter(state="READY").values_list("task_id", flat=True))

        after_each_change(look)
        return ready

    return watch


def unfinished():
    return set(Task.objects.filter(finished_at=None).values_list("task_id", flat=True))


@pytest.mark.smoke
@pytest.mark.parametrize("way", WAYS)
def test_canceling_a_head_does_not_wake_a_task_that_the_same_cancel_covers(project, watch_ready, way):
    f.submit(project.tenant, sequence_key="s", delay_ms=HOUR_MS, **TAGGED)
    project.fill(way)
    f.submit(project.tenant, sequence_key="s", **TAGGED)
    other = f.submit(project.tenant, sequence_key="s")
    ready = watch_ready()

    project.cancel(way)

    assert ready == unfinished() == {other}


@pytest.mark.parametrize("way", WAYS)
def test_a_head_that_finishes_during_the_cancel_wakes_no_task_behind_a_canceled_one(project, after_each_change, way):
    head = f.running(project.tenant, sequence_key="s")
    f.submit(project.tenant, sequence_key="s", delay_ms=HOUR_MS, **TAGGED)
    project.fill(way)
    last = f.submit(project.tenant, sequence_key="s", **TAGGED)
    states = set()

    def finish_head():
        if f.state(head) == "RUNNING":
            f.finish(head)
        states.add(f.state(last))

    after_each_change(finish_head)
    project.cancel(way)

    assert states == {"SCHEDULED", "CANCELED"} and not unfinished()


def test_an_abandoned_cancel_delays_the_tasks_of_a_sequence_for_an_hour(project):
    head = f.running(project.tenant, sequence_key="s")
    second, _ = f.submit_many(project.tenant, 2, sequence_key="s")
    trees.cancel_tasks(project.tenant.principal, {second: trees.Cancel(SYSTEM, is_final=False)})

    f.finish(head)

    assert f.state(second) == "SCHEDULED" and 0 < f.row(second).available_at - f.now() <= HOUR_MS * 1000


@pytest.mark.parametrize("way", WAYS)
def test_a_waiting_workflow_that_heads_a_sequence_is_not_woken_by_its_children(project, watch_ready, way):
    parent = f.running(project.tenant, sequence_key="s", **TAGGED)
    f.submit_child(project.tenant, parent, delay_ms=HOUR_MS)
    f.wait(parent, children=True)
    project.fill(way)
    f.submit(project.tenant, sequence_key="s", **TAGGED)
    ready = watch_ready()

    project.cancel(way)

    assert ready == unfinished() == set()


@pytest.mark.parametrize("way", WAYS)
def test_the_children_of_different_workflows_can_share_a_sequence(project, watch_ready, way):
    def submit_workflow():
        parent = f.running(project.tenant, **TAGGED)
        f.submit_child(
            project.tenant,
            parent,
            sequence_key="s",
            delay_ms=HOUR_MS if not Task.objects.filter(sequence_key="s") else 0,
        )
        f.wait(parent, children=True)

    submit_workflow()
    project.fill(way)
    submit_workflow()
    ready = watch_ready()

    project.cancel(way)

    assert ready == unfinished() == set()


@pytest.mark.parametrize("way", WAYS)
def test_a_running_task_keeps_its_resource_key_until_those_that_wait_are_canceled(project, after_each_change, way):
    holder = f.running(project.tenant, resource_key="k", **TAGGED)
    project.fill(way)
    waiting = f.submit(project.tenant, resource_key="k", **TAGGED)
    states_at_stop = set()
    after_each_change(lambda: f.row(holder).cancel_requested_at and states_at_stop.add(f.state(waiting)))

    project.cancel(way)

    assert states_at_stop == {"CANCELED"}


@pytest.mark.parametrize("option", ["children", "tree"])
@pytest.mark.parametrize("report", [Report.SUCCEEDED, Report.UNKNOWN])
def test_a_parent_that_ends_between_the_passes_leaves_no_descendant(project, after_each_change, option, report):
    parent, other = f.running(project.tenant, **TAGGED), f.running(project.tenant)
    f.submit_child(project.tenant, parent)
    running_child = f.run_one(project.tenant)
    kept = f.submit_child(project.tenant, other)

    def end_parents():
        if f.state(parent) == "RUNNING":
            f.submit_child(project.tenant, parent)
            f.finish(parent, report)
            f.finish(other)

    after_each_change(end_parents)
    project.client.cancel_tasks(tag=TAG, created_to=Task.objects.get(pk=f.id_of(other)).created_at, **{option: True})

    assert f.row(running_child).cancel_requested_at is not None
    assert unfinished() - {f.id_of(parent)} == {f.id_of(running_child), kept}


def test_a_parent_that_another_cancel_stops_between_the_passes_leaves_no_descendant(project, after_each_change):
    f.cancel(project.tenant, parent := f.running(project.tenant, **TAGGED))
    last = project.fill("site")[-1]

    def end_parent():
        if (f.state(parent), f.state(last)) == ("RUNNING", "CANCELED"):
            f.submit_child(project.tenant, parent)
            f.finish(parent, Report.CANCELED)

    after_each_change(end_parent)
    project.client.cancel_tasks(tag=TAG, tree=True)

    assert Task.objects.filter(parent_task_id=f.id_of(parent)).exists() and not unfinished()


@pytest.mark.parametrize("way", ["cancel_all", "site"])
def test_the_children_of_a_task_that_becomes_unknown_before_its_turn_are_canceled(project, way):
    parent = f.running(project.tenant, **TAGGED)
    f.submit_child(project.tenant, parent, handler="part")
    if way == "site":
        project.store_cancel_in_site("handler_name=h")
    else:
        project.store_cancel_all()
    f.lose(parent)

    run_operations()
    project.deliver()

    assert unfinished() == {f.id_of(parent)} and not OutboxCommand.objects.exists()


def test_each_task_is_counted_once_although_some_take_two_passes(project):
    running = f.running(project.tenant, **TAGGED)
    f.submit(project.tenant, sequence_key="s", **TAGGED)
    count = len(project.fill("filter")) + 3
    f.submit(project.tenant, sequence_key="s", **TAGGED)

    first, second = project.cancel("filter"), project.cancel("filter")

    assert (first.matched, first.canceled, first.cancel_requested) == (count, count - 1, 1)
    assert (second.matched, second.cancel_requested) == (1, 1) and unfinished() == {f.id_of(running)}


def test_a_mailing_is_canceled_with_a_request_for_every_200_tasks(project):
    f.submit_many(project.tenant, 450, **TAGGED)
    project.store_cancel_all()
    project.transport.paths.clear()

    project.deliver()

    assert not unfinished() and len(project.transport.paths) <= 3


@pytest.mark.parametrize("is_in_server", [False, True])
@pytest.mark.parametrize("bulk_cancels", [1, 2])
def test_a_single_cancel_and_a_signal_pass_large_cancels(project, is_in_server, bulk_cancels):
    if is_in_server:
        project.use_relay_in_server()
    running, reminder = f.running(project.tenant), f.submit(project.tenant, delay_ms=HOUR_MS)
    f.submit_many(project.tenant, 650, **TAGGED)
    for _ in range(bulk_cancels):
        project.store_cancel_all()
    with transaction.atomic():
        project.control(reminder).cancel(None)
        project.control(f.id_of(running)).signal("go", None)
        project.control(f.id_of(running)).cancel(None)

    project.send()

    assert f.state(reminder) == "CANCELED" and f.events_of(running)[-2:] == ["SIGNALED", "CANCEL_REQUESTED"]
    assert len(unfinished()) > 200, "the large cancel is still in progress"


@pytest.mark.parametrize("is_in_server", [False, True])
@pytest.mark.parametrize("option", ["debounce", "unique_key"])
def test_calls_that_wait_for_a_large_cancel_do_not_fill_the_batches(project, is_in_server, option):
    if is_in_server:
        project.use_relay_in_server()
    f.submit_many(project.tenant, 1050, **TAGGED)
    project.store_cancel_all()
    for number in range(40):
        values = {"debounce": Debounce(f"d{number}", 60), "unique_key": f"u{number}"}
        project.enqueue(f"waits{number}", **{option: values[option]})
    project.enqueue("unrelated")

    for _ in range(3):
        project.send()

    assert list(OutboxEntry.objects.filter(state="SENT").values_list("key", flat=True)) == ["unrelated"]


def test_a_large_tree_takes_several_rounds_in_which_other_cancels_are_delivered(project, monkeypatch):
    monkeypatch.setattr("tasks_app.domain.controls.relayed_cancels.WORK_SECONDS", 0)
    other, parent = f.running(project.tenant), f.running(project.tenant, **TAGGED)
    f.submit_many(project.tenant, 650, **f.child_of(parent))
    f.wait(parent, children=True)
    project.store_cancel_all()
    with transaction.atomic():
        project.control(f.id_of(other)).cancel(None)

    project.send()
    assert f.row(other).cancel_requested_at is not None and len(unfinished()) > 200
    project.deliver()

    assert unfinished() == {f.id_of(other)}


@pytest.mark.parametrize("way", ["cancel_all", "filter", "site"])
def test_a_repeated_cancel_spares_the_calls_that_the_first_one_caused(project, way):
    f.finish(failed := f.running(project.tenant, **TAGGED), Report.FAILED)
    stopped, queued = f.running(project.tenant, **TAGGED), f.submit(project.tenant, **TAGGED)
    project.cancel(way)
    f.finish(stopped, Report.FAILED)
    project.enqueue(f"failed:{queued}", **TAGGED)
    project.enqueue(f"failed:{f.id_of(failed)}", delay_ms=HOUR_MS, **TAGGED)  # This failure is not the cancel's doing.
    project.send()
    child = f.submit_child(project.tenant, follower := f.run_one(project.tenant))
    project.enqueue(f"failed:{f.id_of(stopped)}", **TAGGED)

    project.cancel(way)
    project.send()

    late = OutboxEntry.objects.get(key=f"failed:{f.id_of(stopped)}").task_id
    assert unfinished() == {f.id_of(follower), child, late}
    assert not Event.objects.filter(task_id=f.id_of(follower), type="CANCEL_REQUESTED").exists()


def test_cancel_all_spares_a_follower_whose_receipt_was_lost(project):
    f.cancel(project.tenant, canceled := f.submit(project.tenant, **TAGGED))
    project.enqueue(f"failed:{canceled}", **TAGGED)
    project.send()
    OutboxEntry.objects.update(state="PENDING", task_id="")

    project.cancel("cancel_all")

    assert unfinished() == {OutboxEntry.objects.get().task_id}


def test_a_filter_that_misses_the_canceled_task_cancels_its_follower(project):
    f.cancel(project.tenant, canceled := f.submit(project.tenant, handler="charge"))
    f.submit(project.tenant, key=f"failed:{canceled}")

    assert project.client.cancel_tasks(all_tasks=True).skipped == 1
    assert project.client.cancel_tasks(handler="h").canceled == 1


@pytest.mark.parametrize("way", ["cancel_all", "tree", "site"])
def test_children_that_a_running_parent_submits_later_are_canceled(project, way):
    parent = f.running(project.tenant, **TAGGED)
    f.submit_child(project.tenant, parent)

    project.client.cancel_tasks(tag=TAG, tree=True) if way == "tree" else project.cancel(way)

    assert f.state(f.submit_child(project.tenant, parent)) == "CANCELED"


def test_the_option_children_leaves_later_children_alone(project):
    parent = f.running(project.tenant, **TAGGED)

    project.client.cancel_tasks(tag=TAG, children=True, tree=False)

    assert f.state(f.submit_child(project.tenant, parent)) == "READY"
