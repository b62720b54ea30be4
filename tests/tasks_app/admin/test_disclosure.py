"""Forms, searches and the audit log reveal neither another tenant's data nor payloads to users without the right."""

from django.contrib.auth.models import Permission

from tasks_app.ids import new_id
from tasks_app.models import AuditEntry, Handler, Namespace
from tests.support.admin.operators import tied
from tests.support.in_turn import in_turn
from tests.tasks_app.admin.world import TASKS, World, text, url
from tests.tasks_app.factories import make_tenant, nothing_changes, now


def test_a_search_does_not_reveal_that_another_tenant_has_a_match(world: World, operator):
    theirs = World(make_tenant()).failed()
    client = tied(operator, world)
    for page in (TASKS, url("attempt_changelist"), url("auditentry_changelist")):
        foreign, absent = (client.get(page, {"q": term}).context["cl"] for term in (theirs.pk, new_id(now())))
        assert foreign.search_label == absent.search_label, page
        assert foreign.result_list == []


def test_the_audit_entry_of_an_export_does_not_quote_a_search_in_errors(world: World, operator):
    world.failed()
    for term in ("card 4111 was declined", world.failed().pk):
        operator.post(url("task_export") + f"?q={term}", {"format": "csv"})
    by_error, by_id = AuditEntry.objects.filter(action="tasks.export").order_by("pk").values_list("data", flat=True)
    assert "4111" not in by_error
    assert term in by_id


# For each model: its create action, the permission for that, and the field that names the owner.
CREATE_ACTIONS = {
    "task": ("submit", "submit_task", "queue"),
    "plan": ("add", "edit_plan", "queue"),
    "queue": ("add", "create_queue", "namespace"),
    "credential": ("add", "manage_credentials", "namespace"),
}


@in_turn("model", sorted(CREATE_ACTIONS))
def test_a_create_form_neither_offers_nor_accepts_another_tenant(world: World, administrator, model: str):
    other, (action, _right, owner) = World(make_tenant()), CREATE_ACTIONS[model]
    other.ready()
    Handler.objects.filter(namespace_id=other.tenant.namespace_id).update(handler="their.handler")
    client, foreign_id = tied(administrator, world), getattr(other.tenant, f"{owner}_id")
    with nothing_changes():
        response = client.post(url(f"{model}_create", action), {"key": new_id(now()), owner: foreign_id})
    assert response.context["form"].has_error(owner, "invalid_choice")
    assert foreign_id not in text(response)
    assert "their.handler" not in text(response)


@in_turn("model", sorted(CREATE_ACTIONS))
def test_all_other_permissions_together_do_not_open_a_create_form(world: World, client_of, model: str):
    action, right, _owner = CREATE_ACTIONS[model]
    others = Permission.objects.exclude(codename=right).values_list("codename", flat=True)
    assert client_of(rights=tuple(others)).post(url(f"{model}_create", action)).status_code == 403


def test_a_namespace_does_not_show_where_its_projects_database_is(tenant, viewer):
    Namespace.objects.update(outbox='{"servers": ["db.internal 5432"]}')

    assert "db.internal" not in text(viewer.get(url("namespace_change", tenant.namespace_id)))
