"""What viewers, operators and the admins of one application cannot see or change."""

import json

import pytest
from django.contrib.auth.models import Group, User

from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tasks_app.domain.operators.rights import Operator
from tasks_app.errors import PermissionDenied
from tasks_app.models import Attempt, AuditEntry, Event
from tests.support.admin.operators import tied
from tests.tasks_app.admin.world import BOSS, World, address, detail, form_of, pages, send, task, text, url
from tests.tasks_app.factories import finish, renew, set_quotas, step

SECRET = "card-4111"


def pages_with_secret(client) -> set[str]:
    """The models whose list or detail pages show `SECRET` to this user."""
    found = set()
    for page in pages():
        paths = [page.address("changelist"), *map(detail, page.model.objects.all())]
        if any(SECRET in client.get(path).content.decode() for path in paths):
            found.add(page.opts.model_name)
    return found


@pytest.mark.smoke
def test_a_viewer_sees_no_task_contents_on_any_page(world: World, viewer, operator):
    offer = world.started(payload=json.dumps({"card": SECRET}))
    renew(offer, percent=40, message=f"charging {SECRET}")
    step(offer, "price", result=json.dumps(SECRET))
    finish(offer, Report.FAILED, error_message=SECRET)
    assert pages_with_secret(viewer) == set()
    assert "40%" in text(viewer.get(detail(task(offer.task.task_id))))
    for row in (task(offer.task.task_id), Attempt.objects.get(), Event.objects.get(type="PROGRESS")):
        assert f"charging {SECRET}" in text(operator.get(detail(row)))


@pytest.mark.parametrize(
    ("group", "model", "column"),
    [
        ("viewer", "attempt", "progress_message"),
        ("viewer", "event", "data"),
        ("viewer", "auditentry", "data"),
        ("operator", "webhook", "url"),
    ],
)
def test_hidden_text_cannot_be_guessed_with_a_filter(client_of, group: str, model: str, column: str):
    assert client_of(group).get(url(f"{model}_changelist"), {f"{column}__contains": "c"}).status_code == 400


def test_the_audit_log_and_its_exports_hide_the_response_of_the_upstream(world: World, client_of):
    data = {"operation_id": "op-1", "answer": {"status": 201, "answer": SECRET}}
    run_transaction(lambda tx: audit.write(tx, SYSTEM, "operation.submitted", "operation", "7", data=data))
    entry = AuditEntry.objects.get(action="operation.submitted")
    auditor, administrator = client_of("viewer", rights=("export_audit",)), client_of("admin")
    for path in (detail(entry), url("auditentry_export", "csv"), url("auditentry_export", "jsonl")):
        shown = auditor.get(path).getvalue().decode()
        assert "op-1" in shown
        assert SECRET not in shown
        assert SECRET in administrator.get(path).getvalue().decode()


def test_only_the_form_that_changes_a_webhook_shows_its_whole_url(world: World, operator, administrator):
    hook = world.webhook()
    send(administrator, "webhook.change", hook, url=f"http://127.0.0.1:9/hooks/{SECRET}?key={SECRET}")
    hook.refresh_from_db()
    send(administrator, "webhook.test", hook)  # refused before it connects: the address is private
    assert pages_with_secret(administrator) == set()
    assert "127.0.0.1" in text(operator.get(detail(hook)))
    assert operator.get(address("webhook.change", hook)).status_code == 403
    assert SECRET in text(administrator.get(address("webhook.change", hook)))


def test_an_admin_of_one_application_cannot_lift_its_quotas(world: World, administrator):
    set_quotas(world.tenant, max_running=5)
    application = world.application()
    form, path = form_of(administrator, "application.quotas", application), address("application.quotas", application)
    assert path in text(administrator.get(detail(application)))
    tied(administrator, world)
    assert path not in text(administrator.get(detail(application)))
    assert administrator.post(path, {**form, "max_running": ""}).status_code == 403
    tenant_admin = Operator("tenant", BOSS.rights, application_ids=frozenset({application.pk}))
    with pytest.raises(PermissionDenied):
        rights.change_quotas(tenant_admin, application, {"max_running": None})
    assert world.application().max_running == 5


def test_a_superuser_of_one_application_cannot_manage_accounts(world: World, client_of):
    client, other = client_of("admin"), client_of("admin").user
    User.objects.filter(pk=client.user.pk).update(is_superuser=True)
    group = Group.objects.get(name="admin")
    ends = ("user/", "user/add/", f"user/{other.pk}/password/", f"user/{other.pk}/delete/", f"group/{group.pk}/change/")
    assert {client.get(f"/admin/auth/{end}").status_code for end in ends} == {200}
    tied(client, world)
    assert {client.get(f"/admin/auth/{end}").status_code for end in ends} == {403}
