"""Nodes run bulk operations: once, until they are stopped, and with the operator's current permissions."""

import pytest
from django.contrib.auth.models import User

from orbit_project.serving.maintenance import loops
from tasks_app.domain.operators import bulk
from tasks_app.domain.operators.rights import current_operator
from tasks_app.errors import InvalidArgument
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import AuditEntry, BulkOperation, BulkVerb, Task
from tasks_app.runtime.periodic import stop_all
from tests.support.admin.bulk import button, confirm, confirmation, finished, kept
from tests.support.admin.operators import tied
from tests.support.waiting import eventually
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import World, task, text, url


def replays() -> int:
    return Task.objects.filter(replayed_from__isnull=False).count()


def test_the_loops_of_two_nodes_finish_an_operation_once_without_its_page(world: World, operator):
    world.failed(), world.failed(), world.failed()
    address = kept(operator, confirmation())
    nodes = [loop for loop in (*loops(), *loops()) if loop.name == "bulk operations"]
    for loop in nodes:
        loop.seconds = 0.01
        loop.start()
    try:
        eventually(lambda: BulkOperation.objects.get().run_at is None)
    finally:
        stop_all(nodes, wait_seconds=60)
    assert "3 of 3 replayed" in text(operator.get(address)) and replays() == 3


def test_another_node_continues_when_the_lease_of_a_dead_one_ends(world: World, operator, monkeypatch):
    world.failed(), world.failed()
    address = kept(operator, confirmation())

    def die(*_: object) -> None:
        raise SystemExit

    with monkeypatch.context() as patched, pytest.raises(SystemExit):
        patched.setattr(bulk, "BATCH_MAX", 1)
        patched.setattr(bulk, "_store", die)
        patched.setattr(bulk, "STEP_SECONDS", 600)
        patched.setattr(bulk, "LEASE_SECONDS", 600)
        bulk.run_step()
    assert not bulk.run_step() and replays() == 1

    BulkOperation.objects.update(run_at=f.now() - 60 * US_PER_SECOND)

    assert "No node is working on this operation" in text(operator.get(address))
    assert "2 of 2 replayed" in text(finished(operator, address)) and replays() == 2


def test_a_stop_during_a_step_holds_until_somebody_resumes(world: World, operator, administrator, monkeypatch):
    _first, second = world.failed(), world.failed()
    address, run = kept(operator, confirmation()), bulk.run

    def stopped_meanwhile(who, bulk_id, is_over):
        operator.post(address, {"stop": ""})
        return run(who, bulk_id, is_over=lambda: replays() > 0)

    with monkeypatch.context() as patched:
        patched.setattr(bulk, "run", stopped_meanwhile)
        patched.setattr("tasks_app.domain.controls.bulk_actions.TRANSACTION_TASKS_MAX", 1)
        bulk.run_step()
    page = text(finished(operator, address))
    assert "1 of 2 replayed" in page and "Stopped" in page

    administrator.post(address, button(administrator, address))

    assert "2 of 2 replayed" in text(finished(operator, address))
    actors = dict(AuditEntry.objects.filter(action__startswith="bulk.").values_list("action", "actor"))
    assert actors == {"bulk.stop": operator.user.username, "bulk.resume": administrator.user.username}
    assert AuditEntry.objects.get(action="task.replayed", object_id=second.pk).actor == administrator.user.username


LOSSES = {
    "group": lambda client: client.user.groups.clear(),
    "active": lambda client: User.objects.filter(pk=client.user.pk).update(is_active=False),
    "staff": lambda client: User.objects.filter(pk=client.user.pk).update(is_staff=False),
    "account": lambda client: client.user.delete(),
    "tenant": lambda client: tied(client, World(f.make_tenant())),
}


@pytest.mark.parametrize("lost", LOSSES)
def test_it_stops_when_its_operator_loses_the_permission(world: World, operator, administrator, lost: str):
    world.failed()
    address = kept(operator, confirmation())
    LOSSES[lost](operator)
    assert "lost the permission" in text(finished(administrator, address)) and replays() == 0
    administrator.post(address, button(administrator, address))
    assert "1 of 1 replayed" in text(finished(administrator, address))


def test_an_operation_that_an_earlier_release_stored_waits_to_be_resumed(world: World, operator):
    world.failed()
    address = kept(operator, confirmation())
    stored = BulkOperation.objects.values().get()
    BulkOperation.objects.all().delete()
    BulkOperation.objects.create(**{name: value for name, value in stored.items() if not name.startswith("run_")})
    assert "Stopped" in text(finished(operator, address)) and replays() == 0
    operator.post(address, button(operator, address))
    assert "1 of 1 replayed" in text(finished(operator, address))


def test_resolving_lists_the_tasks_that_changed(world: World, operator):
    same, changed = world.unknown(), world.unknown()
    seen = {same.pk: same.revision, changed.pk: changed.revision - 1}
    who = current_operator(operator.user.username)
    bulk_id = bulk.confirm(who, BulkVerb.RESOLVE, seen, key="k", reason="r", decision="FAILED")
    page = text(finished(operator, url("bulk_operation", bulk_id)))
    assert "1 of 2 resolved" in page and "changed after it was selected" in page
    assert (task(same.pk).state, task(changed.pk).state) == ("FAILED", "UNKNOWN")


def test_resolving_needs_a_decision(world: World):
    with pytest.raises(InvalidArgument):
        confirm(BulkVerb.RESOLVE, world.unknown())
