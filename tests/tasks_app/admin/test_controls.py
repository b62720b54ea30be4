"""No link or form leads to a refusal, and no summary misleads, whatever a user's permissions are."""

import json
from typing import Any

import pytest
from django.contrib.auth.models import Permission, User

from lifecycle_app.domain.reconciliation import Right as LifecycleRight
from lifecycle_app.models import LifecycleTask, OperationIntent, StorageNode
from tasks_app.domain.operators.rights import Right
from tasks_app.domain.plans.firing import fire_due
from tasks_app.ids import new_id
from tasks_app.instants import to_datetime
from tasks_app.models import BulkVerb, Credential, CredentialQueue
from tests.support.admin import bulk
from tests.support.admin.crawler import Crawl
from tests.support.admin.operators import tied
from tests.support.domain import plans
from tests.tasks_app.admin.world import GROUPS, START, World, pages, text
from tests.tasks_app.factories import now
from workers_app.operators import Right as WorkersRight

VIEWS = sorted(f"view_{page.opts.model_name}" for page in pages() if page.opts.model_name != "fairnesskey")
ACTIONS = sorted(right.value.partition(".")[2] for right in (*Right, *WorkersRight, *LifecycleRight))
# The pages with a summary that links to other kinds of objects.
LINKING = ("application", "credential", "namespace", "plan", "queue", "resourcekey", "storagenode", "workersession")


@pytest.fixture
def site(world: World) -> World:
    """Has an object of each kind that a page links to."""
    world.worker_session(session_id=world.tenant.session_id)
    world.half_done(), world.retried(), world.held_key(), world.fairness_key("customer:7", paused=True)
    bulk.confirm(BulkVerb.DISMISS, world.failed(sequence_key="account:1"))
    running = world.started(resource_key="printer").task
    plans.come_due(plans.make(world.tenant, overlap="SKIP"))
    fire_due()
    delivery = {"at": now(), "type": "task.failed", "task_id": running.task_id, "answer": "200"}
    delivery |= {"ms": 5, "is_taken": True}
    world.webhook(recent=json.dumps([delivery]))
    CredentialQueue.objects.create(credential=world.credential(), queue=world.queue())
    add_download(world)
    return world


def add_download(world: World) -> None:
    at = to_datetime(now())
    shared = {"namespace_id": world.tenant.namespace_id, "created_at": at}
    node = StorageNode.objects.create(
        storage_node_id=new_id(now()), name="s1", credential_id=world.tenant.credential_id, protocol="V2",
        connected_at=at, last_seen_at=at, disconnected_at=at, **shared,
    )  # fmt: skip
    shared |= {"gid": 7, "updated_at": at}
    download = LifecycleTask.objects.create(
        task_id=new_id(now()), name="reel", requester="ana", status="SUBMIT_UNKNOWN", storage_node=node, **shared
    )
    OperationIntent.objects.create(
        intent_id=new_id(now()), operation_id=new_id(now()), state="UNKNOWN", task=download, quantity=1, **shared
    )


def check(client: Any, **options: Any) -> Crawl:
    prefixes = list(Credential.objects.values_list("token_prefix", flat=True))
    crawl = Crawl(client, **options)
    assert not crawl.refusals, "\n".join(crawl.refusals)
    if not client.user.has_perm("tasks_app.view_credential"):
        assert [address for address, page in crawl.pages.items() if any(start in page for start in prefixes)] == []
    return crawl


def as_superuser(client: Any) -> Any:
    User.objects.filter(pk=client.user.pk).update(is_superuser=True)
    client.user.refresh_from_db()
    return client


def test_no_link_of_a_summary_leads_to_a_page_that_the_user_may_not_view(site: World, client_of, subtests):
    for model in LINKING:
        with subtests.test(model):
            crawl = check(client_of(rights=(f"view_{model}",)), has_filters=False, sends_forms=False)
            assert any(f"/{model}/" in address and address.endswith("/change/") for address in crawl.pages)


@pytest.mark.slow
class TestEveryControl:
    @pytest.mark.parametrize("role", GROUPS)
    def test_of_a_role(self, site: World, client_of, role: str):
        assert len(check(client_of(role)).pages) > 100

    def test_of_a_superuser_of_one_application(self, site: World, client_of):
        check(tied(as_superuser(client_of()), site), has_filters=False)

    @pytest.mark.parametrize("view", [*VIEWS, "view_user", "view_group"])
    def test_with_one_page(self, site: World, client_of, view: str):
        check(client_of(rights=(view,)), has_filters=False)
        check(client_of(rights=(view, *ACTIONS)), has_filters=False)

    @pytest.mark.parametrize("action", ACTIONS)
    def test_with_one_action(self, site: World, client_of, action: str):
        model = Permission.objects.get(codename=action).content_type.model
        check(client_of(rights=(action,)))
        check(client_of(rights=(action, f"view_{model}")), has_filters=False)


def test_the_menu_of_a_superuser_of_one_application_has_no_users(world: World, client_of):
    client = as_superuser(client_of())
    assert "/admin/auth/user/" in text(client.get(START))
    assert "/admin/auth/" not in text(tied(client, world).get(START))


class TestAttention:
    def test_it_names_the_checks_that_the_user_may_not_see(self, world: World, client_of):
        world.unknown()
        page = text(client_of(rights=("view_node",)).get(START))
        assert "Nothing needs attention." not in page
        assert "Unknown outcomes, Halted sequences, Dead letters" in page.partition("Not checked")[2]

    def test_it_is_all_clear_for_a_user_who_sees_every_check(self, world: World, administrator):
        page = text(administrator.get(START))
        assert "Nothing needs attention." in page and "Not checked" not in page


class TestPermissionPicker:
    def offered(self, client: Any, address: str, name: str) -> set[str]:
        field = client.get(address).context["adminform"].form.fields[name]
        # Only the tests install the app of Django projects beside the server's.
        return set(field.queryset.exclude(content_type__app_label="orbit_outbox").values_list("codename", flat=True))

    def test_it_offers_the_permissions_that_have_an_effect(self, client_of):
        client = as_superuser(client_of())
        accounts = {f"{verb}_{model}" for verb in ("add", "change", "delete", "view") for model in ("user", "group")}
        wanted = {*VIEWS, *ACTIONS, *accounts}
        assert self.offered(client, "/admin/auth/group/add/", "permissions") == wanted
        assert ">queue | Can add queues<" in text(client.get("/admin/auth/group/add/"))
        assert self.offered(client, f"/admin/auth/user/{client.user.pk}/change/", "user_permissions") == wanted

    def test_it_keeps_what_was_granted_before(self, client_of):
        user = client_of(rights=("change_webhook",)).user  # Django lets this user view webhooks.
        address = f"/admin/auth/user/{user.pk}/change/"
        assert "change_webhook" in self.offered(as_superuser(client_of()), address, "user_permissions")
