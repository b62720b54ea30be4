"""Orbit's packages in a project from cookiecutter-django. It needs the network, so only `make dist` collects it."""

from contextlib import ExitStack

import pytest

from tests.support.postgres import private_postgres
from tests.support.sdk.cookiecutter_project import CookiecutterProject
from tests.support.waiting import eventually
from tests.system.browser.conftest import PASSWORD
from tools.dist import DIST, WAYS, git_source

pytestmark = pytest.mark.timeout(1800)

SECONDS = 240
EMAIL = "ann@example.com"
TASKS = """
from pathlib import Path
from django.tasks import task

@task
def print_invoice(number):
    Path("printer/invoice.txt").write_text(number)
"""
USER_AND_TASK = f"""
from django.contrib.auth.models import Permission
from shop.users.models import User
from shop.users.tasks import print_invoice

user = User.objects.create_user({EMAIL!r}, {PASSWORD!r})
user.emailaddress_set.create(email=user.email, verified=True, primary=True)
user.user_permissions.add(Permission.objects.get(codename="operate_orbit"))
print_invoice.enqueue("R-77")
"""


@pytest.fixture(params=WAYS)
def project(request, tmp_path):
    """The wheels share the project's environment. From git, the server gets its own."""
    with private_postgres() as postgres:
        postgres.run("psql", "-c", "CREATE USER shop", "-c", "CREATE DATABASE shop OWNER shop", postgres.url)
        project = CookiecutterProject(tmp_path, f"postgresql://shop@127.0.0.1:{postgres.port}/shop")
        project.generate()
        if request.param == "wheels":
            [server], [sdk] = DIST.glob("orbit_server-*.whl"), DIST.glob("orbit_sdk-*.whl")
            project.add_orbit([str(server), f"{sdk}[cli,django]"])
        else:
            project.add_orbit([git_source(tmp_path).sdk_requirement], PYTHON=".orbit-server/bin/python")
            project.manage("check")  # as on a web machine, which has no server
            project.manage("orbit_install")
            assert not project.python.with_name("orbit-server").exists()
        project.append("shop/users/tasks.py", TASKS)
        project.manage("check", "--fail-level=WARNING")
        project.manage("migrate")
        project.manage("collectstatic", "--no-input")
        project.manage("shell", "-c", USER_AND_TASK)
        yield project


def test_a_user_logs_in_once_and_replays_a_failed_task(project, browser, picture):
    log = project.folder / "orbit.log"
    with ExitStack() as stack:
        output = stack.enter_context(log.open("wb"))
        orbit = stack.enter_context(project.running("manage.py", "orbit", stdout=output, stderr=output))
        url = stack.enter_context(project.gunicorn())
        eventually(lambda: "now FAILED" in log.read_text() or orbit.poll() is not None, SECONDS, describe=log.read_text)
        assert orbit.poll() is None, log.read_text()
        assert "migrating Orbit's database: 1 of" in log.read_text()
        page = stack.enter_context(browser.new_context(base_url=url, ignore_https_errors=True)).new_page()
        page.set_default_timeout(60_000)
        page.route(lambda target: not target.startswith(f"{url}/"), lambda route: route.abort())  # the project's CDN
        browser.allowed_errors.add("Failed to load resource")  # `watch` checks the requests of Orbit's own pages.

        page.goto("/orbit/")
        assert page.url.startswith(f"{url}/accounts/login/")
        faults = watch(page)
        page.fill("input[name=login]", EMAIL)
        page.fill("input[name=password]", PASSWORD)
        page.get_by_role("button", name="Sign In", exact=True).click()
        page.wait_for_selector("#orbit-needs")
        picture(page, "cookiecutter-dashboard")
        page.click(".orbit-tile:has-text('Dead letters')")
        page.click("td[data-label=Tasks] a")
        page.locator("#result_list tbody tr", has_text="print_invoice").get_by_role("link").first.click()
        page.wait_for_selector("#orbit-history")
        assert "FileNotFoundError" in page.inner_text("body")
        picture(page, "cookiecutter-task")
        (project.folder / "printer").mkdir()
        page.get_by_role("link", name="Replay", exact=True).click()
        page.fill("textarea[name=reason]", "The printer is back")
        page.get_by_role("button", name="Replay").click()
        page.wait_for_selector("text=The task was replayed")
        assert page.url.startswith(f"{url}/orbit/admin/")

        eventually(lambda: " SUCCEEDED " in log.read_text(), SECONDS, describe=log.read_text)
        assert (project.folder / "printer/invoice.txt").read_text() == "R-77"
        page.goto("/orbit/admin/tasks_app/auditentry/")
        of_replay, of_original = page.locator("#result_list tbody tr", has_text="The printer is back").all_inner_texts()
        assert EMAIL in of_replay
        assert EMAIL in of_original
        picture(page, "cookiecutter-audit")
        assert faults == []
    assert orbit.returncode == 0, log.read_text()
    project.manage("orbit_server", "migrate", "--check")
    project.manage("orbit_recover", "--dry-run")


def watch(page) -> list[str]:
    """Collects failed requests, errors in scripts and violations of the content security policy."""
    faults: list[str] = []
    page.on("pageerror", lambda error: faults.append(str(error)))
    page.on("response", lambda got: faults.append(f"{got.status} {got.url}") if got.status >= 400 else None)
    page.on("console", lambda said: faults.append(said.text) if said.type == "error" else None)
    return faults
