"""An operator who is tied to applications sees and touches nothing of the others; what is rare is found."""

import pytest

from tasks_app.admin.access import NO_TENANT
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tasks_app.domain.operators.rights import Operator
from tasks_app.errors import NotFound
from tasks_app.ids import new_id
from tasks_app.models import OperatorTenant
from tests.support.admin.actions import ORDERS, everything
from tests.support.admin.operators import tied
from tests.support.in_turn import in_turn
from tests.tasks_app.admin.world import BOSS, CASES, START, TASKS, World, actions, address, detail, pages, send, url
from tests.tasks_app.factories import make_tenant, now, rows_of


@pytest.fixture
def other(world: World) -> World:
    """Another tenant, to whom an operator of `tied` does not belong."""
    return World(make_tenant())


def test_only_the_rows_of_orbit_itself_belong_to_no_tenant():
    shared = {page.opts.model_name for page in pages() if page.tenant_path == NO_TENANT}
    assert shared == {"node", "recoveryrun", "bulkoperation"}


@pytest.mark.smoke
def test_lists_and_rows_of_others_are_not_there(world: World, other: World, administrator):
    mine, theirs = world.failed(payload='{"mine": 1}'), other.failed(payload='{"canary": 1}')
    world.plan(), other.plan(), world.credential(), other.credential()
    client = tied(administrator, world)
    for page in pages():
        if page.tenant_path == NO_TENANT:
            continue
        shown = client.get(page.address("changelist"))
        for one in (other.tenant.application_id, other.tenant.namespace_id, other.tenant.queue_id, theirs.task_id):
            assert one not in shown.content.decode(), page
    assert client.get(detail(mine)).status_code == 200
    for row in (theirs, other.queue(), other.application(), other.namespace(), *theirs.starts.all()):
        assert client.get(detail(row)).status_code == 302  # as for a row that is not there


@in_turn("name", sorted(CASES))
def test_no_action_reaches_another_tenant(world: World, administrator, name: str):
    target, (page, action) = CASES[name].make(World(make_tenant())), actions()[name]
    form = {"seen": action.seen(target), "key": new_id(now()), **CASES[name].entered}
    client, before = tied(administrator, world), everything()
    assert client.post(address(name, target), form)["Location"] == page.address("changelist")
    assert everything() == before


@in_turn("order", sorted(ORDERS))
def test_the_domain_knows_nothing_of_another_tenant_either(other: World, order: str):
    stranger = Operator("stranger", BOSS.rights, application_ids=frozenset({other.tenant.application_id}))
    with pytest.raises(NotFound):
        ORDERS[order](stranger, World(make_tenant()))
    assert not rows_of("orbit_audit_entry", "actor = 'stranger'")


def test_tiles_groups_and_matrix_count_only_ones_own(world: World, other: World, operator):
    other.failed(), other.unknown(), other.ready()
    client = tied(operator, world)
    tiles = {one["name"]: one["count"] for one in client.get(START).context["needs"]}
    assert (tiles["dead"], tiles["unknown"]) == ("0", "0")
    assert client.get(url("dead_letters")).context["groups"] == []
    assert client.get(url("queue_backlog")).context["lines"] == []
    shares = client.get(url("fairness")).context["shares"]
    assert [share.application.pk for share, *_waits in shares] == [world.tenant.application_id]


def test_a_bulk_confirmation_selects_and_searches_only_ones_own_tasks(world: World, other: World, operator):
    world.ready(), world.failed()
    theirs = {"cancel": other.ready(), "replay": other.failed(), "dismiss": other.failed()}
    client = tied(operator, world)
    for action, foreign in theirs.items():
        assert client.get(url("bulk", action)).context["count"] == 1
        searched = client.get(url("bulk", action), {"q": foreign.task_id}).context
        assert searched["count"] == 0 and not searched["listing"].root_queryset.filter(pk=foreign.pk).exists()


def test_the_overview_names_no_queue_or_application_of_others(world: World, other: World, viewer):
    client = tied(viewer, world)
    for name, row_of in (("queue", World.queue), ("application", World.application)):
        named = [client.get(START, {name: row_of(one).pk}).context["overview"]["scope"] for one in (world, other)]
        assert named == [str(row_of(world)), ""]


def test_untied_they_see_all_again_and_each_change_is_in_the_trail(world: World, other: World, viewer):
    client = tied(viewer, world)
    theirs = other.ready()
    assert client.get(detail(theirs)).status_code == 302
    rights.restrict_to_applications(client.user.pk, client.user.username, frozenset(), actor=SYSTEM)
    assert client.get(detail(theirs)).status_code == 200
    assert not OperatorTenant.objects.exists()
    assert len(rows_of("orbit_audit_entry", "action = 'operator.tie'")) == 2


def test_what_a_worker_holds_is_found_by_its_name_and_only_in_ones_own_tenants(world: World, other: World, viewer):
    held = world.started().task
    world.worker_session(session_id=held.session_id, worker_name="press-7")

    def found(name: str) -> list[str]:
        return [row.task_id for row in viewer.get(TASKS, {"worker": name}).context["cl"].result_list]

    assert (found("press-7"), found("PRESS-7")) == ([held.task_id], [])
    tied(viewer, other)
    assert found("press-7") == []


@pytest.mark.parametrize("query", [{"q": "queue.pause"}, {"actor_kind__exact": "USER"}])
def test_what_a_person_did_is_found_behind_any_number_of_other_entries(world: World, operator, monkeypatch, query):
    monkeypatch.setattr("tasks_app.admin.lists.paging.SCANNED_ROWS_MAX", 2)
    send(operator, "queue.pause", world.queue())
    for _ in range(5):
        world.ready()
    shown = operator.get(url("auditentry_changelist"), query).context["cl"].result_list
    assert [(row.action, row.actor) for row in shown] == [("queue.pause", operator.user.username)]
