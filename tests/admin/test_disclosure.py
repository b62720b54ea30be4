"""Forms, searches and the audit log reveal neither another tenant's data nor payloads to users without the right."""

from tasks_app.ids import new_id
from tasks_app.models import AuditEntry
from tests.admin.test_tenants import tied
from tests.admin.world import TASKS, World, url
from tests.tasks_app.factories import make_tenant, now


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
