"""The audit log's list names the actor and the object of each entry."""

import pytest
from django.contrib.auth.models import Permission

from tasks_app.databases.transactions import run_transaction
from tasks_app.domain import audit
from tests.tasks_app.admin.world import World, detail, send, text, url

AUDIT_LOG = url("auditentry_changelist")


@pytest.mark.smoke
def test_an_entry_links_to_its_object_by_name(world: World, client_of):
    client, queue = client_of("operator"), world.queue()
    send(client, "queue.pause", queue, reason="maintenance")
    (entry,) = client.get(AUDIT_LOG, {"q": "queue.pause"}).context["cl"].result_list
    assert f'href="{detail(queue)}"' in entry.object_link and f">{queue.name}<" in entry.object_link
    page = text(client.get(AUDIT_LOG, {"q": "queue.pause"}))
    assert entry.object_link in page and client.user.username in page and "maintenance" in page


def test_a_credential_is_linked_as_the_actor(world: World, client_of):
    task = world.ready()
    page = text(client_of("admin").get(AUDIT_LOG, {"q": task.task_id}))
    assert detail(task) in page and url("credential_change", world.tenant.credential_id) in page


def test_a_deleted_object_is_shown_by_its_id(world: World, client_of):
    gone = "0" * 32
    run_transaction(lambda tx: audit.write(tx, audit.SYSTEM, "webhook.remove", "webhook", gone))
    page = text(client_of("admin").get(AUDIT_LOG))
    assert f">{gone}<" in page and url("webhook_change", gone) not in page


def test_names_require_permission_to_view_the_object(world: World, client_of):
    client, queue = client_of("viewer"), world.queue()
    client.user.groups.clear()
    client.user.user_permissions.add(Permission.objects.get(codename="view_auditentry"))
    page = text(client.get(AUDIT_LOG))
    assert f">{queue.pk}<" in page and detail(queue) not in page
