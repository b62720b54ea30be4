"""A trusted project's users act in their own tenant with the role of each request. Anything else is refused."""

import re
import time
from dataclasses import replace
from urllib.parse import unquote, urlencode
from zoneinfo import ZoneInfo

import pytest
from django.contrib import admin
from django.contrib.auth.models import Group, Permission, User
from django.contrib.sessions.models import Session
from django.test import Client
from django.urls import reverse

from orbit_project.config.configuration import ConfigurationError, load
from orbit_project.config.setting_values import LoginKey
from tasks_app.admin.dashboard.index import clear_attention_cache
from tasks_app.admin.lists.paging import SEARCH_MODE
from tasks_app.contract.logins import HEADER, RESULT_HEADER, Login, Request, Role, sign
from tasks_app.ids import new_id
from tasks_app.models import Application, AuditEntry, BulkOperation, Task
from tests.support.admin.actions import confirm_bulk, everything
from tests.support.admin.bulk import button, confirmation, kept, run_operations
from tests.support.admin.crawler import Crawl
from tests.tasks_app.admin.world import (
    BOSS,
    CASES,
    START,
    TASKS,
    World,
    actions,
    address,
    detail,
    form_of,
    pages,
    send,
    text,
    url,
)
from tests.tasks_app.factories import make_tenant, now

KEY, OLD_KEY, UNKNOWN_KEY = "k" * 32, "o" * 32, "u" * 32
ORIGIN = "https://shop.example"
ALICE = Login("42", "alice", Role.ADMIN, "", ORIGIN)
INDEX = Request("GET", START, "", b"")


class Project(Client):
    """Signs every request, as a project's view does."""

    def __init__(self, *, enforce_csrf_checks: bool = False, **changes) -> None:
        super().__init__(enforce_csrf_checks)
        self.user = replace(ALICE, **changes)

    def generic(self, method, path, data=b"", *args, headers=None, query_params=None, **extra):
        path, _, query = path.partition("?")
        query = urlencode(query_params) if query_params else query
        signed = {HEADER: sign(self.user, Request(method, unquote(path), query, data), [KEY]), **(headers or {})}
        return super().generic(method, f"{path}?{query}", data, *args, headers=signed, **extra)


@pytest.fixture(autouse=True)
def trusted(world: World, client_of, settings) -> None:
    name = world.application().name
    settings.ORBIT = replace(settings.ORBIT, login_keys=(LoginKey(name, KEY), LoginKey(name, OLD_KEY)))


def result(response) -> tuple[int, str | None]:
    return response.status_code, response.get(RESULT_HEADER)


def index_with(assertion: str, client: Client | None = None) -> tuple[int, str | None]:
    return result((client or Client()).get(START, headers={HEADER: assertion}))


class TestAssertions:
    @pytest.mark.smoke
    def test_one_known_key_is_enough(self):
        assert index_with(sign(ALICE, INDEX, [UNKNOWN_KEY, OLD_KEY])) == (200, "accepted")

    def test_other_secrets_are_not_trusted(self, world: World, settings):
        assert index_with(sign(ALICE, INDEX, [UNKNOWN_KEY, world.tenant.token, settings.SECRET_KEY, ""])) == (
            403,
            "untrusted",
        )

    def test_no_project_is_trusted_by_default(self, settings):
        settings.ORBIT = replace(settings.ORBIT, login_keys=load({"ORBIT_DEBUG": "1"}).login_keys)
        assert result(Project().get(START)) == (403, "untrusted")

    def test_a_token_or_a_user_header_leads_to_the_login_page(self, world: World):
        response = Client().get(
            START, headers={"Authorization": f"Bearer {world.tenant.token}", "Remote-User": "alice"}
        )
        assert result(response) == (302, None) and "/login/" in response["Location"]

    def test_the_api_ignores_them(self):
        assert result(Project().get("/v1/queues")) == (401, None)

    def test_the_role_cannot_be_changed(self):
        signature = sign(replace(ALICE, role=Role.VIEWER), INDEX, [KEY]).split(".")[1]
        assert index_with(f"{sign(ALICE, INDEX, [])}.{signature}") == (403, "untrusted")

    def test_they_expire_and_cannot_be_postdated(self):
        for seconds in (-62, 600):
            assert index_with(sign(ALICE, INDEX, [KEY], now=time.time() + seconds)) == (403, "expired")

    def test_they_fit_one_request(self):
        for change in ({"method": "POST"}, {"path": TASKS}, {"query": "a=1"}, {"body": b"a"}):
            assert index_with(sign(ALICE, replace(INDEX, **change), [KEY])) == (403, "mismatch"), change

    def test_a_query_may_be_escaped_differently_but_not_mean_something_else(self):
        headers = {HEADER: sign(ALICE, replace(INDEX, query="a=é &b=1"), [KEY])}
        assert result(Client().get(f"{START}?a=%C3%A9%20&b=1", headers=headers)) == (200, "accepted")
        assert result(Client().get(f"{START}?a=%C3%A9%20%26b=1", headers=headers)) == (403, "mismatch")

    def test_a_malformed_one_does_not_fall_back_to_a_session(self, administrator):
        changes = ({"role": "root"}, {"user_id": ""}, {"user_name": 1}, {"prefix": "//a.example"}, {"prefix": "/a\n"})
        signed = [sign(replace(ALICE, **change), INDEX, [KEY]) for change in changes]
        for assertion in ("", "alice", "é.é", sign(ALICE, INDEX, []), *signed):
            assert index_with(assertion, administrator) == (403, "malformed"), assertion

    def test_the_application_must_exist(self, world: World):
        Application.objects.filter(pk=world.tenant.application_id).update(name="another")
        assert result(Project().get(START)) == (403, "no_application")


class TestUsers:
    def test_an_action_is_audited_and_leaves_no_account_or_session(self, world: World):
        send(Project(role=Role.OPERATOR), "task.replay", world.failed())
        entry = AuditEntry.objects.get(action="task.replayed")
        assert (entry.actor_kind, entry.actor) == ("USER", f"alice ({world.application().name}/42)")
        assert not User.objects.exists() and not Session.objects.exists()

    def test_both_entries_of_a_replay_show_the_reason_and_claim_no_role(self, world: World):
        client = Project(role=Role.OPERATOR)
        send(client, "task.replay", world.failed(), reason="Refilled")
        for action in ("task.replayed", "task.replay"):
            page = text(client.get(detail(AuditEntry.objects.get(action=action))))
            assert "Refilled" in page and ">User<" in page, action

    def test_a_search_finds_them_by_their_whole_username(self, world: World):
        world.failed()
        for name in ("alice", "alice2"):
            send(Project(user_name=name), "task.replay", world.failed())
            kept(Project(user_name=name), confirmation())
        alice = f"alice ({world.application().name}/42)"
        for model, mode in (("auditentry", ""), ("auditentry", "scan"), ("bulkoperation", "")):
            for term, expected in (("alice", {alice}), (alice, {alice}), ("ali", set()), ("%", set())):
                response = Project().get(url(f"{model}_changelist"), {"q": term, SEARCH_MODE: mode})
                assert {row.actor for row in response.context["cl"].result_list} == expected, (model, mode, term)

    def test_long_and_unprintable_names_stay_distinct(self, world: World):
        for end in "ab":
            send(Project(user_name="张\0\ud800" * 99, user_id="7" * 200 + end), "task.replay", world.failed())
        actors = set(AuditEntry.objects.filter(action="task.replayed").values_list("actor", flat=True))
        assert [len(actor) for actor in actors] == [150, 150]

    def test_only_the_role_of_the_request_counts(self, world: World):
        queue, viewer = world.queue(), Project(role=Role.VIEWER)
        viewer.force_login(User.objects.create_superuser("alice", pk=42))
        form = form_of(Project(), "queue.pause", queue)
        assert result(viewer.post(address("queue.pause", queue), form)) == (403, "accepted")

    def test_passwords_and_logging_out_are_left_to_the_project(self, viewer):
        client = Project(prefix="/orbit")
        page = text(client.get(START))
        assert 'href="/orbit/project/"' in page and "logout" not in page and "password_change" not in page
        assert "/admin/logout/" in text(viewer.get(START))
        assert client.post("/admin/login/", {"username": "a", "password": "b"})["Location"] == "/orbit/admin/"
        for path in ("logout/", "password_change/", "one-time-login"):
            assert result(client.post(START + path)) == (404, "accepted")

    def test_the_search_for_pages_follows_the_role(self):
        search = f"{START}search/?s=credentials"
        assert url("credential_changelist") in text(Project().get(search))
        assert url("credential_changelist") not in text(Project(role=Role.VIEWER).get(search))

    def test_pages_have_the_prefix_and_the_usual_policy(self, viewer):
        response = Project(prefix="/orbit").get(TASKS)
        assert set(re.findall(r'(?:href|src|action)="(/\w+)', text(response))) == {"/orbit"}
        assert response["Content-Security-Policy"] == viewer.get(TASKS)["Content-Security-Policy"]

    @pytest.mark.parametrize("own", [{"Origin": ORIGIN}, {"Referer": f"{ORIGIN}/orbit/"}])
    def test_a_form_needs_its_token_and_the_origin_of_the_project(self, world: World, own):
        client, path = Project(enforce_csrf_checks=True), address("queue.pause", world.queue())
        form = form_of(client, "queue.pause", world.queue())
        assert client.post(path, form, headers=own).status_code == 403
        form["csrfmiddlewaretoken"] = client.cookies["csrftoken"].value
        for foreign in (
            {},
            {"Origin": "http://testserver"},
            {"Origin": f"{ORIGIN}.test"},
            {"Referer": f"{ORIGIN}.test/"},
        ):
            assert client.post(path, form, headers=foreign).status_code == 403
        assert not world.queue().paused
        client.post(path, form, headers=own)
        assert world.queue().paused


class TestMenu:
    OPTIONAL = {"Fairness keys", "Resource keys", "Webhooks", "Bulk operations"}
    HIDDEN = {
        "Share per application",
        "Applications",
        "Namespaces",
        "Operation intents",
        "Storage nodes",
        "Weekly usage",
    }

    def menu(self, client: Client) -> set[str]:
        groups = client.get(TASKS).context["sidebar_navigation"]
        return {str(item["title"]) for group in groups for item in group["items"] if item["has_permission"]}

    def test_it_leaves_out_what_the_project_does_not_use(self, administrator):
        other = World(make_tenant())
        other.webhook(), other.ready(resource_key="r"), other.fairness_key(paused=True)
        assert self.menu(administrator) - self.menu(Project()) == self.OPTIONAL | self.HIDDEN | {"Nodes"}

    @pytest.mark.each_engine
    def test_a_feature_appears_once_it_is_used(self, world: World):
        world.webhook(), world.failed(resource_key="r"), world.fairness_key(paused=True)
        kept(Project(), confirmation())
        run_operations()
        clear_attention_cache()
        assert self.menu(Project()) >= self.OPTIONAL

    def test_the_dashboard_links_to_hidden_pages(self):
        dashboard = text(Project().get(START))
        for model in ("application", "namespace", "webhook", "resourcekey", "fairnesskey", "bulkoperation"):
            path = url(f"{model}_changelist")
            assert f'href="{path}"' in dashboard and Project().get(path).status_code == 200, model

    def test_it_leads_to_the_retention_periods(self):
        make_tenant()
        client = Project(role=Role.VIEWER)
        assert "Data retention" in self.menu(client)
        assert re.search(r"Dead letters</th><td[^>]*>90<", text(client.get(url("fairness"))))


class TestBulkOperations:
    def replays(self) -> int:
        run_operations()
        return Task.objects.filter(replayed_from__isnull=False).count()

    def test_one_stops_when_its_user_returns_with_a_lower_role(self, world: World):
        world.failed()
        page = kept(Project(), confirmation())
        Project(role=Role.VIEWER).get(TASKS)
        assert self.replays() == 0 and BulkOperation.objects.get().is_denied
        restored = Project(role=Role.OPERATOR)
        restored.post(page, button(restored, page))
        assert self.replays() == 1

    def test_one_continues_without_its_user_and_a_viewer_cannot_stop_it(self, world: World):
        world.failed()
        page = kept(Project(), confirmation())
        assert Project(user_id="7", role=Role.VIEWER).post(page, {"stop": ""}).status_code == 403
        assert self.replays() == 1

    def test_a_colleague_finds_and_stops_one(self, world: World):
        world.failed()
        page, bob = kept(Project(), confirmation()), Project(user_id="7", user_name="bob", role=Role.OPERATOR)
        assert BulkOperation.objects.get().pk in text(bob.get(url("bulkoperation_changelist")))
        bob.post(page, {"stop": ""})
        assert self.replays() == 0

    def test_an_account_that_resumes_one_does_not_inherit_the_role(self, world: World, operator):
        world.failed()
        page = kept(Project(), confirmation())
        operator.post(page, {"stop": ""}), operator.post(page, button(operator, page))
        operator.user.groups.clear()
        assert self.replays() == 0


class TestTenants:
    @pytest.mark.filterwarnings("ignore::django.core.paginator.UnorderedObjectListWarning")  # of the autocomplete
    def test_no_page_or_export_shows_another_tenant(self, world: World, administrator):
        other, client = World(make_tenant()), Project()
        Application.objects.filter(pk=other.tenant.application_id).update(name="canary")
        bulk_id = confirm_bulk(BOSS, other)
        rows = [other.failed(payload='"canary"'), other.unknown(resource_key="canary"), other.ready(handler="canary")]
        rows += [other.plan(), other.credential(), other.webhook(failures=9), other.worker_session(seen_at=1)]
        rows += [
            other.fairness_key("canary", paused=True),
            other.paused_queue(),
            other.namespace(),
            other.application(),
        ]
        rows += [BulkOperation.objects.get()]
        world.failed(), world.unknown()
        routes = [one for page in pages() for one in page.get_urls() if one.name and not one.pattern.converters]
        paths = [START, *(reverse(f"admin:{one.name}") for one in routes), url("auditentry_export", "csv")]
        paths += [f"{START}?by=queue", f"{START}?by=handler", confirmation(), url("task_create", "submit")]
        paths += [url(f"{model}_create", "add") for model in ("queue", "plan", "credential")]
        paths += [f"{START}autocomplete/?app_label=tasks_app&model_name=queue&field_name=application"]
        assert "canary" in text(administrator.get(paths[-1]))
        for path in paths:
            response = client.get(path)
            shown = response.getvalue().decode()
            assert response[RESULT_HEADER] == "accepted"
            assert not [mark for mark in ("canary", *(row.pk for row in rows)) if mark in shown], path
        for row in rows:
            assert client.get(detail(row)).status_code == 302, row  # as for a missing row
        assert client.post(url("bulk_operation", bulk_id), {"stop": ""}).status_code == 404

    def test_no_action_changes_another_tenant(self):
        targets = {name: case.make(World(make_tenant())) for name, case in CASES.items()}
        before, client = everything(), Project()
        for name, target in targets.items():
            page, action = actions()[name]
            form = {"seen": action.seen(target), "key": new_id(now()), **CASES[name].entered}
            response = client.post(address(name, target), form)
            expected = (403, None) if action.is_global else (302, page.address("changelist"))
            assert (response.status_code, response.get("Location")) == expected, name
        assert everything() == before

    def test_the_server_and_quotas_are_out_of_reach_whatever_the_group_may_do(self, world: World):
        group, client = Group.objects.get(name="admin"), Project()
        usual = list(group.permissions.all())
        group.permissions.set(Permission.objects.all())
        try:
            request = client.get(START).wsgi_request
            every_page = [*pages(), *map(admin.site.get_model_admin, (User, Group))]
            closed = {page.opts.model_name for page in every_page if not page.has_view_permission(request)}
            paths = [address("application.quotas", world.application()), address("namespace.limits", world.namespace())]
            paths += [url("application_create", "add"), url("namespace_create", "add"), "/admin/auth/user/add/"]
            assert closed == {"user", "group", "operatortenant", "node", "recoveryrun"}
            assert {result(client.post(path)) for path in paths} == {(403, "accepted")}
            assert "consistency check" not in text(client.get(url("fairness")))
        finally:
            group.permissions.set(usual)


class TestSetting:
    def test_keys_are_read_and_never_shown(self):
        read = load({"ORBIT_DEBUG": "1", "ORBIT_LOGIN_KEYS": f"my shop={KEY}==, my shop={OLD_KEY}"})
        assert read.login_keys == (LoginKey("my shop", f"{KEY}=="), LoginKey("my shop", OLD_KEY))
        assert KEY not in f"{read!r} {read.describe()}"

    def test_short_nameless_and_shared_keys_are_refused(self):
        for value in (KEY, f"={KEY}", f"shop={KEY[1:]}", f"shop={KEY},blog={KEY}"):
            with pytest.raises(ConfigurationError, match="ORBIT_LOGIN_KEYS") as refused:
                load({"ORBIT_DEBUG": "1", "ORBIT_LOGIN_KEYS": value})
            assert KEY[1:] not in str(refused.value)


class TestTimeZone:
    def test_pages_and_filters_use_that_of_the_project(self, world: World, viewer):
        task, project = world.failed(), Project(time_zone="Asia/Kolkata")
        local = f"{task.created_at.astimezone(ZoneInfo('Asia/Kolkata')):%Y-%m-%d %H:%M:%S}"

        assert f"Submitted (Asia/Kolkata)</dt><dd>{local}" in project.get(detail(task)).text
        assert f"{local} IST" in project.get(TASKS, {"created_from": local}).text
        others = (url("auditentry_changelist"), url("functions"), detail(world.queue()), detail(world.webhook()))
        for page in (START, TASKS, detail(task), f"{detail(task)}?tab=events", *others):
            assert not re.findall(r".{0,40}\bUTC\b", project.get(page).text), page
        assert "Submitted (UTC)" in viewer.get(detail(task)).text

    def test_the_last_representable_time_does_not_overflow(self, world: World):
        task, project = world.waiting(), Project(time_zone="Pacific/Kiritimati")
        assert "9999-12-31" in project.get(detail(task)).text and task.pk in project.get(TASKS).text

    def test_an_unknown_one_gives_way_to_utc(self, world: World):
        world.ready()
        for name in ("Mars/Olympus", "Europe", ""):
            assert "Time zone: UTC" in Project(time_zone=name).get(TASKS).text


@pytest.mark.slow
@pytest.mark.parametrize("role", Role)
def test_no_control_leads_to_a_refusal(world: World, role: Role):
    world.unknown(), world.failed(), world.plan(), world.worker_session()
    assert Crawl(Project(role=role), has_filters=False).refusals == []
