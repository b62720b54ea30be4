"""Adding applications, namespaces, queues and credentials in the admin site, and editing their settings."""

import html
import re
from typing import Any

import pytest

from tasks_app.admin import pages
from tasks_app.admin.tenants import applications, namespaces
from tasks_app.admin.tenants.credentials import ACTION_DESCRIPTIONS
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tasks_app.domain.operators.rights import Operator
from tasks_app.domain.tenants import credentials
from tasks_app.domain.tenants.applications import NamespaceSettings, set_namespace_limits
from tasks_app.domain.tenants.projects import set_up_project
from tasks_app.domain.tenants.queues import QueueSettings
from tasks_app.errors import NotFound, PermissionDenied
from tasks_app.models import Application, AuditEntry, Credential, Namespace, Queue, ResourceKey
from tasks_app.states import Action, Policy
from tests.support.admin.operators import tied
from tests.support.admin.setup_forms import add, add_page, owners, untouched_form
from tests.tasks_app.admin.world import BOSS, World, address, detail, send, text, url
from tests.tasks_app.factories import make_tenant

MODELS = {"application": Application, "namespace": Namespace, "queue": Queue, "credential": Credential}


def errors_of(response: Any) -> dict[str, str]:
    return {name: " ".join(errors) for name, errors in response.context["form"].errors.items()}


@pytest.mark.parametrize("model", sorted(MODELS))
def test_only_an_admin_adds_and_a_repeated_form_adds_once(world: World, administrator, operator, model: str):
    page, rows = add_page(model), MODELS[model].objects.filter(name="新 shop")
    form = untouched_form(administrator, page) | owners(world) | {"name": "新 shop"}
    assert page in text(administrator.get(url(f"{model}_changelist")))
    assert page not in operator.get(url(f"{model}_changelist")).content.decode()
    assert operator.get(page).status_code == operator.post(page, form).status_code == 403
    assert administrator.get(page, form).status_code == 200
    assert not rows.exists()

    administrator.post(page, form)
    again = administrator.post(page, form)

    assert "already" in " ".join(errors_of(again).values())
    entries = AuditEntry.objects.filter(actor_kind="USER").values_list("actor", "object_id")
    assert list(entries) == [(administrator.user.username, rows.get().pk)]


@pytest.mark.parametrize("model", sorted(MODELS))
def test_invalid_input_is_reported_at_its_field(world: World, administrator, model: str):
    page, count = add_page(model), MODELS[model].objects.count()
    form = untouched_form(administrator, page) | owners(world) | {"name": "new"}
    names = set(administrator.get(page).context["form"].fields) - {"key", "seen", "sent", "shown"}
    for junk in ("a\x00b", "😀" * 5000, "9" * 5000):
        assert administrator.get(page, dict.fromkeys(names, junk)).status_code == 200
        errors = errors_of(administrator.post(page, form | dict.fromkeys(names, junk)))
        # The typed queue names of a credential are checked only when its namespace is valid.
        assert set(errors) | {"queues"} == names | {"queues"}
    assert "out of date" in text(administrator.post(page, form | {"key": ""}))
    assert MODELS[model].objects.count() == count


def test_a_restricted_admin_adds_only_inside_their_application(world: World, administrator):
    other = make_tenant()
    tied(administrator, world)
    for model in ("application", "namespace"):
        assert add_page(model) not in text(administrator.get(url(f"{model}_changelist")))
        assert administrator.post(add_page(model), {"name": "new"}).status_code == 403
    for model in ("queue", "credential"):
        assert other.namespace_id not in text(administrator.get(add_page(model)))
        assert set(errors_of(add(administrator, model, name="new", namespace=other.namespace_id))) == {"namespace"}
        add(administrator, model, name="new")
        assert MODELS[model].objects.get(name="new").namespace_id == world.tenant.namespace_id


def test_the_domain_checks_permissions_and_restrictions(world: World):
    own = world.tenant.application_id
    restricted = Operator("tenant", BOSS.rights, application_ids=frozenset({own}))
    nobody = Operator("nobody", frozenset())
    for who in (restricted, nobody):
        with pytest.raises(PermissionDenied):
            rights.add_application(who, "new", {})
        with pytest.raises(PermissionDenied):
            rights.add_namespace(who, own, "new", NamespaceSettings("test"))
        with pytest.raises(PermissionDenied):
            rights.change_namespace_limits(who, world.namespace(), {"max_plans": None})
    with pytest.raises(PermissionDenied):
        rights.add_queue(nobody, world.namespace(), QueueSettings("new"))
    with pytest.raises(NotFound):
        rights.add_queue(restricted, World(make_tenant()).namespace(), QueueSettings("new"))


@pytest.mark.smoke
def test_new_objects_get_the_entered_settings(world: World, administrator):
    add(administrator, "application", name="shop", max_running="7", starts="50", period="2", period_unit="60000")
    application = Application.objects.get(name="shop")
    assert (application.max_running, application.max_unfinished, application.start_rate) == (7, None, (50, 120_000))

    strict = {"policy": "STRICT", "default_priority": "-2", "resource_limit": "3"}
    add(administrator, "namespace", name="urgent", application=application.pk, **strict)
    namespace = application.namespaces.get()
    assert (namespace.policy, namespace.default_priority, namespace.resource_limit) == ("STRICT", -2, 3)

    add(administrator, "queue", name="mail", namespace=namespace.pk, weight="3", max_unfinished="10000")
    queue = namespace.queues.get()
    assert (queue.weight, queue.max_unfinished, queue.start_rate) == (3, 10_000, None)

    assert "Strict" in errors_of(add(administrator, "queue", name="x", weight="3", **owners(world)))["weight"]
    refused = add(administrator, "namespace", name="x", default_priority="1", **owners(world))
    assert "Strict" in errors_of(refused)["default_priority"]
    assert "invisible" in errors_of(add(administrator, "application", name="sh\u200bop"))["name"]


def test_every_queue_setting_can_be_changed_and_survives_the_next_save(database: None, administrator):
    queue = World(make_tenant(policy=Policy.STRICT)).queue()
    page = address("queue.limits", queue)
    limits = {"max_running": 0, "max_unfinished": 20, "weight": 4, "default_priority": 0, "retry_priority": "LOWER"}
    rate = {"starts": "1", "period": "1600", "period_unit": "1"}
    administrator.post(page, untouched_form(administrator, page) | limits | rate)
    assert administrator.post(page, untouched_form(administrator, page)).status_code == 302

    saved = Queue.objects.get(pk=queue.pk)
    assert {name: getattr(saved, name) for name in limits} == limits
    assert (saved.start_rate, saved.revision) == ((1, 1600), queue.revision + 1)
    assert "1 per 1600 ms" in text(administrator.get(detail(queue)))

    for period in ({"period": ""}, {"period": "32", "period_unit": "86400000"}):
        assert set(errors_of(administrator.post(page, untouched_form(administrator, page) | period))) == {"period"}
    administrator.post(page, untouched_form(administrator, page) | {"starts": ""})
    assert Queue.objects.get(pk=queue.pk).start_rate is None


def test_a_quota_form_does_not_overwrite_a_start_rate_that_was_set_meanwhile(world: World, administrator):
    page = address("application.quotas", world.application())
    outdated = untouched_form(administrator, page)
    administrator.post(page, outdated | {"starts": "5"})
    assert administrator.post(page, outdated | {"max_running": "3"}).status_code == 200
    assert (world.application().start_rate, world.application().max_running) == ((5, 1000), None)


def test_a_number_with_separators_is_rejected(world: World, administrator):
    for typed in ("10.000", "10,00", "0,500", "10 000", "10_000", "1e3", "10.", "10.5"):
        response = send(administrator, "queue.limits", world.queue(), max_running=typed)
        assert "without separators" in errors_of(response)["max_running"], typed
    assert world.queue().max_running is None


def test_a_credential_has_the_permissions_of_its_preset_or_the_selected_ones(world: World, administrator):
    def created(**entered: Any) -> credentials.Principal:
        page = text(add(administrator, "credential", **owners(world), **entered))
        return credentials.authenticate(re.findall(r'id="orbit-token">([^<]+)', page)[0])

    client, worker, reader = (
        created(preset=one, actions=["nodes:connect"]) for one in ("client", "worker", "read-only")
    )
    assert client.may(Action.TASKS_SUBMIT) and not client.may(Action.WORKERS_CONNECT)
    assert worker.actions > client.actions | {"workers:connect", "workers:consume"}
    assert reader.actions == {"tasks:read", "queues:read", "plans:read"}
    assert "nodes:connect" not in worker.actions

    custom = created(preset="custom", actions=["nodes:connect"], queues=f" {world.queue().name}\r\n\r\n")
    assert (custom.actions, custom.queue_scope) == ({"nodes:connect"}, {world.queue().pk})
    refused = add(administrator, "credential", preset="custom", queues="😀", **owners(world))
    assert set(errors_of(refused)) == {"actions", "queues"}
    assert set(ACTION_DESCRIPTIONS) == set(Action.values)


def test_a_credential_shows_its_status(world: World, administrator):
    credential = world.credential()
    send(administrator, "credential.rotate", credential)
    assert "Rotated, still valid" in text(administrator.get(detail(credential)))
    run_transaction(lambda tx: credentials.revoke_credential(tx, credential.pk, actor=SYSTEM))
    assert "Rotated, still valid" not in text(administrator.get(detail(credential)))


def test_shortened_lists_show_the_total_and_link_to_the_rest(world: World, viewer, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(applications, "NAMESPACES_SHOWN", 1)
    monkeypatch.setattr(namespaces, "QUEUES_SHOWN", 1)
    monkeypatch.setattr(pages, "HOLDERS_SHOWN_MAX", 1)
    World(make_tenant()).ready()
    rights.add_namespace(BOSS, world.tenant.application_id, "second", NamespaceSettings("test"))
    rights.add_queue(BOSS, world.namespace(), QueueSettings("second"))
    set_namespace_limits(world.tenant.namespace_id, {"resource_limit": 2}, actor=SYSTEM)
    for _ in range(2):
        world.started(resource_key="printer")

    for owner in (world.application(), world.namespace(), ResourceKey.objects.get(resource_key="printer")):
        (link,) = re.findall(r'Showing the first 1 of 2\. <a href="([^"]+)"', text(viewer.get(detail(owner))))
        assert len(viewer.get(html.unescape(link)).context["cl"].result_list) == 2, owner


def test_the_credential_of_a_django_project_cannot_be_rotated(world: World, administrator):
    set_up_project(application="django", namespace="production", policy="AGED", tokens=["orbit_a"], actor=SYSTEM)
    derived = Credential.objects.get(name="manage.py orbit")
    rotate = address("credential.rotate", derived)

    page = administrator.get(f"/admin/tasks_app/credential/{derived.pk}/change/")

    assert "cannot be rotated" in text(page)
    assert rotate not in page.content.decode()
    assert "This action is not available" in administrator.get(rotate).content.decode()


def test_revoking_the_credential_of_a_django_project_has_a_warning(world: World, administrator):
    for token in ("orbit_" + "a" * 43, "orbit_" + "b" * 43):
        set_up_project(application="django", namespace="production", policy="AGED", tokens=[token], actor=SYSTEM)
    earlier, current = Credential.objects.filter(name="manage.py orbit").order_by("created_at")

    pages = [
        text(administrator.get(address("credential.revoke", one))) for one in (current, earlier, world.credential())
    ]

    assert ["deploy a new SECRET_KEY" in page for page in pages] == [True, False, False]
