"""When the dashboard shows the getting-started steps, and to whom it offers their forms."""

import pytest
from django.test import Client

from tasks_app.admin.dashboard.getting_started import ChecklistItem
from tasks_app.contract.version import VERSION
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.tenants.credentials import DERIVED_NAME, revoke_credential
from tasks_app.models import Credential, EventHead, Handler
from tests.support.admin.operators import tied
from tests.support.admin.setup_forms import add, owners
from tests.tasks_app.admin.world import START, World, detail, text
from tests.tasks_app.factories import make_tenant


def steps(client: Client) -> list[ChecklistItem]:
    return client.get(START).context["getting_started"]


def next_step(client: Client) -> str:
    return next(str(step.title) for step in steps(client) if step.is_next)


def test_the_steps_are_shown_until_a_task_has_started(world: World, administrator):
    assert add(administrator, "application", name="one").url == START
    world.ready()
    assert steps(administrator)[-1].is_done
    world.started()
    assert steps(administrator) == []
    assert add(administrator, "queue", name="two", **owners(world)).url == detail(
        world.namespace().queues.get(name="two")
    )


def test_the_steps_do_not_return_while_the_first_task_waits_for_its_next_attempt(world: World, viewer):
    world.waiting()
    assert steps(viewer) == []


def test_the_steps_do_not_return_when_retention_has_deleted_every_task(world: World, viewer):
    heads = EventHead.objects.filter(namespace_id=world.tenant.namespace_id)
    heads.update(position=40)
    assert steps(viewer) == []
    heads.update(position=0)
    assert steps(viewer) != []


def test_only_a_valid_worker_credential_completes_its_step(world: World, administrator):
    for credential in Credential.objects.all():
        run_transaction(lambda tx, pk=credential.pk: revoke_credential(tx, pk, actor=SYSTEM))
    add(administrator, "credential", preset="client")
    assert next_step(administrator) == "Create credential"
    add(administrator, "credential", preset="worker")
    assert next_step(administrator) == "Start a worker"


def test_a_viewer_is_offered_no_form(database: None, viewer):
    assert {step.address for step in steps(viewer)} == {None}
    assert "Ask an administrator" in text(viewer.get(START))


def test_a_restricted_user_sees_the_steps_of_their_own_application(world: World, administrator):
    other = World(make_tenant())
    other.started()
    tied(administrator, world)
    addresses = [step.address for step in steps(administrator)]
    assert addresses[:2] == [None, None]
    assert world.tenant.queue_id in addresses[-1]


def test_the_steps_follow_a_new_application_although_another_is_set_up(world: World, administrator):
    add(administrator, "application", name="shop")
    assert next_step(administrator) == "Add namespace"
    assert [step.subject for step in steps(administrator)[:3]] == ["shop", "", ""]
    add(administrator, "queue", name="mail", **owners(world))
    namespace = world.namespace()
    assert [step.subject for step in steps(administrator)[:3]] == [namespace.application.name, namespace.name, "mail"]


@pytest.mark.parametrize("has_celery_tasks", [True, False])
def test_a_django_project_is_told_to_send_a_task_from_its_code(world: World, administrator, has_celery_tasks):
    if has_celery_tasks:
        Handler.objects.create(namespace=world.namespace(), handler="mail.send", handler_version="celery")
    else:
        Credential.objects.update(name=DERIVED_NAME)
    page = text(administrator.get(START))
    assert "Call delay()" in page
    assert "do/submit/" not in page and "worker.py" not in page and "Ask an administrator" not in page


def test_the_sdk_is_installed_by_name_only_if_it_is_published(world: World, administrator, monkeypatch):
    for repository, argument in {"": "/path/to/orbit/sdk", "https://example.com/o": f"orbit-sdk=={VERSION}"}.items():
        monkeypatch.setattr("tasks_app.contract.publication.PUBLISHED_FROM", repository)
        assert f"pip install {argument}\n" in "".join(code for step in steps(administrator) for code in step.code)
