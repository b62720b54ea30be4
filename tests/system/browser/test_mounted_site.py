"""The admin site at a project's address, with the project's login."""

import json
import secrets
from contextlib import ExitStack
from types import SimpleNamespace

import httpx2
import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.sdk.mounted_project import PASSWORD, mount_site
from tests.support.sdk.node_project import Project
from tests.support.server import bootstrap, free_port
from tests.support.waiting import eventually
from tests.system.browser.conftest import overflow

pytestmark = pytest.mark.slow
TASKS = "/orbit/admin/tasks_app/task/"
OUTBOX = "/admin/orbit_outbox/outboxentry/"


@pytest.fixture(scope="module")
def site(tmp_path_factory, django_db_setup, django_db_blocker):
    with ExitStack() as stack:
        database = stack.enter_context(private_database("mounted"))
        with django_db_blocker.unblock():
            copy_schema(database)
        project = Project(tmp_path_factory.mktemp("mounted"), database, stack)
        del project.node["SETTINGS"]
        mount_site(project)
        orbit = project.start("orbit")
        stack.callback(orbit.process.wait)
        stack.callback(orbit.process.terminate)
        node = orbit.wait_until_ready()
        more = [
            ("untrusted", {"URL": node, "SECRET_KEY": "the key of another project, long enough"}),
            ("stopped", {"URL": f"http://127.0.0.1:{free_port()}"}),
        ]
        web = project.web(MORE=json.dumps(more), no_proxy="127.0.0.1")
        url = f"http://127.0.0.1:{web('server.server_port')}"
        neighbor = bootstrap(database, application="neighbor", namespace="live")
        yield SimpleNamespace(url=url, web=web, node=node, project=project, output=orbit.output, token=neighbor.token)


@pytest.fixture
def visit(browser, site):
    """Opens an address, and logs in at the project's form as a new staff member with these permissions."""
    with browser.new_context(base_url=site.url) as context:

        def start(address, *permissions):
            page = context.new_page()
            page.set_default_timeout(60_000)
            page.user = f"{secrets.token_hex(3)}@example.com"
            site.web(f"grant({page.user!r}, {permissions})")
            page.goto(address)
            page.fill("[name=username]", page.user)
            page.fill("[name=password]", PASSWORD)
            with page.expect_navigation():
                page.click("[type=submit]")
            return page

        yield start


def test_the_command_points_to_the_mounted_site(site):
    assert "/orbit/ in your project" in site.output()


def test_an_operator_follows_an_outbox_entry_to_its_failed_task_and_replays_it(site, visit, picture):
    site.web("broken.enqueue().id")
    page = visit(f"/admin/login/?next={OUTBOX}", "operate_orbit", "view_outboxentry")
    faults = []
    page.on("response", lambda got: faults.append(got.url) if got.status >= 400 and "favicon" not in got.url else None)
    eventually(lambda: page.reload() and page.inner_text(".field-task_state") == "Failed")
    assert page.inner_text(".field-task_attempts") == "1"
    picture(page, "outbox")

    page.get_by_role("link", name="Failed").click()
    page.get_by_role("link", name="Edit and replay").click()
    page.fill("textarea[name=reason]", "Refilled")
    page.get_by_role("button", name="Edit and replay").click()

    page.wait_for_selector("text=The task was replayed")
    picture(page, "mounted-task")
    assert page.url.startswith(site.url + TASKS)
    assert faults == []
    assert "The task was replayed" not in page.request.get(TASKS).text()
    page.goto(OUTBOX)
    assert page.inner_text(".field-task_state") == "Failed\nReplayed"
    page.get_by_role("link", name="Open Orbit", exact=True).click()
    page.wait_for_url("**/orbit/admin/")
    site.web(f"grant({page.user!r}, ['administer_orbit'])")
    export = page.request.get("/orbit/admin/tasks_app/auditentry/export/csv/")
    assert export.headers["content-disposition"].startswith("attachment") and page.user in export.text()


def test_a_staff_member_is_told_which_permissions_exist(visit, browser, picture):
    browser.allowed_errors.add("status of 403")
    page = visit("/zh-hans/orbit/")
    page.set_viewport_size({"width": 390, "height": 600})

    assert page.reload().status == 403
    assert page.inner_text("h1") == "无权访问 Orbit"
    assert "orbit_outbox.view_orbit" in page.locator("code").all_inner_texts()
    assert overflow(page) == 0
    picture(page, "mounted-denied")


def test_a_removed_permission_takes_effect_at_the_next_request(site, visit, browser):
    browser.allowed_banners.add("denied")
    browser.allowed_errors.add("status of 403")
    page = visit(TASKS, "operate_orbit")
    submit = page.get_by_role("link", name="Submit task").get_attribute("href")
    assert page.request.get(submit).status == 200

    site.web(f"grant({page.user!r}, ['view_orbit'])")
    assert (page.request.get(submit).status, page.request.get(TASKS).status) == (403, 200)

    site.web(f"grant({page.user!r}, [])")
    assert page.reload().status == 403


def test_the_menu_and_the_denial_lead_back_to_the_project(site, visit, browser, picture):
    browser.allowed_banners.add("denied")
    browser.allowed_errors.add("status of 403")
    page = visit("/orbit/", "view_orbit")
    page.get_by_role("link", name="Back to your site").first.click()
    page.wait_for_url(f"{site.url}/admin/")

    page.goto("/orbit/")
    site.web(f"grant({page.user!r}, [])")
    page.evaluate("refresh()")
    picture(page, "mounted-stale")
    with page.expect_navigation():
        page.get_by_role("link", name="Reload").click()
    assert page.inner_text("h1") == "Access to Orbit denied"
    page.get_by_role("link", name="Back to your site").click()
    page.wait_for_url(f"{site.url}/admin/")


def test_an_admin_sees_only_the_projects_tenant(site, visit):
    applications = "/zh-hans/orbit/admin/tasks_app/application/"
    ids = dict(site.project.rows("SELECT name, application_id FROM orbit_application"))

    page = visit(applications, "administer_orbit")

    assert page.get_attribute("html", "lang") == "zh-hans"
    assert "django" in page.inner_text("#result_list") and "neighbor" not in page.content()
    assert page.request.get(f"{applications}{ids['django']}/change/", max_redirects=0).status == 200
    assert page.request.get(f"{applications}{ids['neighbor']}/change/", max_redirects=0).status in (302, 404)


def test_csrf_protection_and_the_content_security_policy_stay(visit):
    page = visit("/orbit/", "view_orbit")
    form = {"csrfmiddlewaretoken": page.locator("[name=csrfmiddlewaretoken]").first.input_value(), "language": "en"}

    def post(**arguments):
        return page.request.post("/orbit/admin/i18n/setlang/", max_redirects=0, **arguments).status

    assert post(form={"language": "en"}) == 403
    assert post(form=form, headers={"Origin": "https://elsewhere.example"}) == 403
    assert post(form=form) == post(multipart=form) == 302
    assert "frame-ancestors 'none'" in page.request.get(TASKS).headers["content-security-policy"]


def test_a_token_or_a_header_is_not_a_login(site):
    for address in (f"{site.node}/admin/", f"{site.url}/orbit/admin/"):
        for headers in ({"Authorization": f"Bearer {site.token}"}, {"Orbit-Login": "admin"}):
            response = httpx2.get(address, headers=headers, timeout=60, trust_env=False)

            assert response.status_code == 403 or response.headers["Location"].startswith("/admin/login/")


def test_the_page_says_what_to_set_if_the_node_does_not_trust_the_project_or_is_down(visit, browser, picture):
    browser.allowed_errors |= {"status of 502", "status of 503"}
    page = visit("/untrusted/", "administer_orbit")
    assert "ORBIT_LOGIN_KEYS" in page.inner_text("main")
    picture(page, "mounted-untrusted")

    assert page.goto("/stopped/").status == 503
    assert "check NODE or URL in TASKS" in page.inner_text("main")
