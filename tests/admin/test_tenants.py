"""An operator who is tied to applications sees and touches nothing of the others; what is rare is found."""

from __future__ import annotations

from typing import Any

import pytest
from django.core.cache import cache
from django.urls import reverse

from tasks_app.admin.tenants import NOBODYS
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operations import operators
from tasks_app.domain.operations.operators import Operator
from tasks_app.errors import NotFound
from tasks_app.models import OperatorTenant
from tests.admin.test_verbs import ORDERS, everything
from tests.admin.world import CASES, World, address, detail, form_of, pages, task
from tests.support.in_turn import in_turn
from tests.tasks_app.factories import make_tenant, rows_of
from workers_app.models import WorkerSession
from workers_app.operators import Right as WorkersRight


@pytest.fixture
def other(world: World) -> World:
    """Another tenant, to whom an operator of `tied` does not belong."""
    return World(make_tenant())


def tied(client: Any, world: World) -> Any:
    operators.tie(client.user.pk, client.user.username, frozenset({world.tenant.application_id}), actor=SYSTEM)
    cache.clear()
    return client


def test_every_page_says_whose_rows_it_shows():
    for page in pages():
        assert page.tenant_path is not None, page
        if page.tenant_path == NOBODYS:
            assert page.model._meta.model_name in {"node", "recoveryrun", "bulkoperation"}


def test_lists_and_rows_of_others_are_not_there(world: World, other: World, client_of):
    mine, theirs = world.failed(payload='{"mine": 1}'), other.failed(payload='{"canary": 1}')
    world.plan(), other.plan(), world.credential(), other.credential()
    client = tied(client_of("admin"), world)
    for page in pages():
        if page.tenant_path == NOBODYS:
            continue
        meta = page.model._meta
        shown = client.get(reverse(f"admin:{meta.app_label}_{meta.model_name}_changelist"))
        for one in (other.tenant.application_id, other.tenant.namespace_id, other.tenant.queue_id, theirs.task_id):
            assert one not in shown.content.decode(), meta.model_name
    assert client.get(detail(mine)).status_code == 200
    for row in (theirs, other.queue(), other.application(), other.namespace(), *theirs.starts.all()):
        assert client.get(detail(row)).status_code == 302  # as for a row that is not there


@pytest.mark.parametrize("name", sorted(CASES))
def test_no_verb_reaches_another_tenant(world: World, other: World, client_of, name: str):
    target = CASES[name].make(other)
    said = form_of(client_of("admin"), name, target)
    client = tied(client_of("admin"), world)
    before = everything()
    assert client.post(address(name, target), said).status_code == 302
    assert everything() == before


@in_turn("order", sorted(ORDERS))
def test_the_domain_knows_nothing_of_another_tenant_either(other: World, order: str):
    rights = frozenset(right.value for right in (*operators.Right, *WorkersRight))
    stranger = Operator("stranger", rights, application_ids=frozenset({other.tenant.application_id}))
    with pytest.raises(NotFound):
        ORDERS[order](stranger, World(make_tenant()))
    assert not rows_of("orbit_audit_entry", "actor = 'stranger'")


def test_tiles_groups_and_matrix_count_only_ones_own(world: World, other: World, client_of):
    other.failed(), other.unknown(), other.ready()
    client = tied(client_of("operator"), world)
    tiles = {one["name"]: one["count"] for one in client.get(reverse("admin:index")).context["needs"]}
    assert (tiles["dead"], tiles["unknown"]) == ("0", "0")
    assert client.get(reverse("admin:tasks_app_dead_letters")).context["groups"] == []
    assert client.get(reverse("admin:tasks_app_queue_backlog")).context["lines"] == []
    shares = client.get(reverse("admin:tasks_app_fairness")).context["shares"]
    assert [share.application.pk for share, *_waits in shares] == [world.tenant.application_id]


def test_untied_they_see_all_again_and_each_change_is_in_the_trail(world: World, other: World, client_of):
    client = tied(client_of("viewer"), world)
    theirs = other.ready()
    assert client.get(detail(theirs)).status_code == 302
    operators.tie(client.user.pk, client.user.username, frozenset(), actor=SYSTEM)
    assert client.get(detail(theirs)).status_code == 200
    assert not OperatorTenant.objects.exists()
    assert len(rows_of("orbit_audit_entry", "action = 'operator.tie'")) == 2


# -- found however long ago


def test_what_a_worker_holds_is_found_by_its_name_and_only_in_ones_own_tenants(world: World, other: World, client_of):
    held = task(world.started().task.task_id)
    WorkerSession.objects.create(
        session_id=held.session_id, namespace_id=world.tenant.namespace_id, credential_id=world.tenant.credential_id,
        worker_name="press-7", capacity=1, queue_ids="[]", handlers="[]", resource_keys=False, node_id="n",
        connection_id="b" * 32, opened_at=1, connected_at=1, seen_at=1,
    )  # fmt: skip
    try:
        list_of_tasks = reverse("admin:tasks_app_task_changelist")
        for client, expected in ((client_of("viewer"), [held.task_id]), (tied(client_of("viewer"), other), [])):
            for name, wanted in (("press-7", expected), ("PRESS-7", [])):
                shown = client.get(list_of_tasks, {"worker": name}).context["cl"].result_list
                assert [row.task_id for row in shown] == wanted
    finally:
        WorkerSession.objects.all().delete()


@pytest.mark.parametrize("query", [{"q": "queue.pause"}, {"actor_kind__exact": "USER"}])
def test_what_a_person_did_is_found_behind_any_number_of_other_entries(world: World, client_of, monkeypatch, query):
    monkeypatch.setattr("tasks_app.admin.paging.LOOKED_MAX", 2)
    client = client_of("operator")
    client.post(address("queue.pause", world.queue()), form_of(client, "queue.pause", world.queue()))
    for _ in range(5):
        world.ready()
    shown = client.get(reverse("admin:tasks_app_auditentry_changelist"), query).context["cl"].result_list
    assert [(row.action, row.actor) for row in shown] == [("queue.pause", client.user.username)]
