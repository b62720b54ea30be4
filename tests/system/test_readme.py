"""Runs the README's two ways in: the server's commands, and a first task in a new Django project."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from django.core.management import call_command

from orbit_sdk import OrbitClient
from orbit_sdk.contrib.django.server.options import DEFAULT_PORT
from tests.support.databases import private_database
from tests.support.doc_examples import blocks
from tests.support.fixtures import copy_schema
from tests.support.sdk.node_project import SECONDS, Project
from tests.support.server import ROOT, free_port
from tests.support.waiting import eventually
from tests.system.browser.watched_browser import WatchedBrowser
from tools.suite.preparation import chromium

README = (ROOT / "README.md").read_text()
MODELS = """
from django.db import models
class Account(models.Model):
    balance = models.IntegerField(default=0)
"""
IMPORTS = """
from django.db.models import F
from shop.models import Account
"""
# Wagtail's pages, for example, end with such a pattern.
CATCH_ALL = """
from django.http import HttpResponseNotFound
urlpatterns += [path("<path:page>", lambda request, page: HttpResponseNotFound())]
"""
ADD_CREDIT = """
from shop.models import Account
from shop.tasks import add_credit
account = Account.objects.create()
add_credit.enqueue(account.pk, 500).wait(timeout=200)
print(Account.objects.get().balance)
"""
OPEN_SITE = """
from django.contrib.auth.models import User
from django.test import Client
browser = Client(headers={"host": "localhost"})
browser.force_login(User.objects.create_superuser("ada"))
print(browser.get("/orbit/", follow=True).status_code)
"""
LIST_APPS = """
from django.contrib.auth.models import Permission
from django.contrib.contenttypes.models import ContentType
print(*sorted({kind.app_label for kind in ContentType.objects.all()}))
print(*sorted({permission.content_type.app_label for permission in Permission.objects.all()}))
"""
APPS_WITHOUT_ORBIT = "admin auth contenttypes sessions shop\n"
READ_RESULT = """
from shop.tasks import add
result = add.get_result("{task_id}")
result.wait(timeout=200)
print(result.return_value)
"""


def append(path: Path, code: str) -> None:
    path.write_text(f"{path.read_text()}\n{textwrap.dedent(code)}")


def submit_with_curl(folder: Path, node_url: str) -> str:
    """Submit the README's task as the HTTP tutorial does, and return the id of the task."""
    (script,) = (block for block in blocks("without-django/http.md", "sh") if "shop.tasks.add" in block)
    # The node takes another port if its default one is in use.
    before, after = script.split(f"http://127.0.0.1:{DEFAULT_PORT}")
    environ = {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "HOME": str(folder),
        "PYTHONPATH": str(ROOT),
    }
    command = ["bash", "-euc", before + node_url + after]
    done = subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, timeout=SECONDS)
    assert done.returncode == 0, done.stdout + done.stderr
    _issued, _, response = done.stdout.partition("\n")
    answer = json.loads(response)
    assert "error" not in answer
    return str(answer["data"]["receipt"]["task_id"])


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.database
@pytest.mark.timeout(900)
@pytest.mark.sqlite_only("is what startproject configures")
def test_the_first_task_returns_its_result(tmp_path: Path, subtests: pytest.Subtests) -> None:
    examples = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    opening_task, settings, route, tasks, enqueue, workflow, _celery_settings = examples
    with ExitStack() as stack:
        project = Project(tmp_path, f"sqlite:///{tmp_path}/db_orbit.sqlite3", stack)
        project.environ["PYTHON_LAZY_IMPORTS"] = "all"  # The server inherits it.
        copy_schema(project.database_url)
        (tmp_path / "manage.py").unlink()
        call_command("startproject", "mysite", str(tmp_path))
        (tmp_path / "shop").mkdir()
        (tmp_path / "shop/models.py").write_text(MODELS)
        append(tmp_path / "mysite/settings.py", 'INSTALLED_APPS += ["shop"]')
        append(tmp_path / "mysite/settings.py", settings)
        append(tmp_path / "mysite/urls.py", CATCH_ALL + route)
        project.manage("makemigrations", "shop")

        assert "WARNINGS" not in project.manage("migrate")
        service = project.start("service")
        stack.callback(service.process.wait, SECONDS)
        stack.callback(service.process.terminate)
        node_url = service.wait_until_ready()
        (tmp_path / "shop/tasks.py").write_text(f"{IMPORTS}\n{opening_task}\n{tasks}\n{workflow}")
        eventually(lambda: service.output().count("orbit: worker") > 1, SECONDS, describe=service.output)
        printed = project.manage("shell", "--verbosity", "0", "--command", enqueue + ADD_CREDIT + OPEN_SITE)
        with subtests.test("over HTTP"):
            if not (shutil.which("curl") and shutil.which("jq")):
                pytest.skip("needs curl and jq")
            read_result = READ_RESULT.format(task_id=submit_with_curl(tmp_path, node_url))
            assert project.manage("shell", "--verbosity", "0", "--command", read_result) == "42\n"

    with subtests.test("uninstalling"):
        project.manage("migrate", "orbit_outbox", "zero")
        project.manage("migrate", "shop")  # This creates any missing content types.
        assert project.manage("shell", "--verbosity", "0", "--command", LIST_APPS) == APPS_WITHOUT_ORBIT * 2

    assert printed == "5\n500\n200\n"
    assert "admin site: http://127.0.0.1:8000/orbit/" in service.output()
    assert "orbit: restarting, because the code has changed" in service.output()
    assert service.process.returncode == 0


@contextmanager
def terminal(folder: Path, log: Path, **settings: str) -> Iterator[subprocess.Popen[str]]:
    """A shell that runs what is written to it, and exits if a command fails. Its programs end with the block."""
    environ = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), **settings}
    with (
        log.open("w") as output,
        subprocess.Popen(
            ["bash", "-eu"],
            cwd=folder,
            env=environ,
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            text=True,
            bufsize=1,
            start_new_session=True,
        ) as shell,
    ):
        try:
            yield shell
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)


def wait_for_output(shell: subprocess.Popen[str], log: Path, text: str) -> None:
    eventually(lambda: text in log.read_text() or shell.poll() is not None, SECONDS, describe=log.read_text)
    assert shell.poll() is None, log.read_text()


def resolve_in_browser(login_link: str, task_id: str) -> None:
    sync_api = pytest.importorskip("playwright.sync_api")
    if chromium() is None:
        pytest.skip("needs Chromium")
    with sync_api.sync_playwright() as playwright:
        browser = WatchedBrowser(playwright.chromium.launch(executable_path=chromium()))
        page = browser.new_context().new_page()
        page.goto(login_link)
        page.get_by_role("link", name=re.compile(r"\bTasks$")).first.click()
        page.click(f"a[href*='{task_id}']")
        page.click("a.orbit-button:has-text('Resolve')")
        page.get_by_label("The task succeeded").check()
        page.fill("textarea[name=reason]", "The bank has the payment")
        page.click("button:has-text('Resolve')")
        page.wait_for_selector("text=Resolved. The task is")
    assert browser.faults == set()


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """What the README uses of a clone after `make demo`. Its `.venv` is the environment that runs this test."""
    (tmp_path / "var").mkdir()
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    shutil.copy(ROOT / "manage.py", tmp_path)
    return tmp_path


@pytest.mark.slow
@pytest.mark.database
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.mariadb_only("the README's server uses a MySQL URL")
def test_the_server_runs_a_batch_and_a_killed_task_is_reconciled(clone: Path, subtests: pytest.Subtests) -> None:
    address = f"127.0.0.1:{free_port()}"
    section = README.split("\n## Run the server\n")[1].split("\n## ")[0].replace("127.0.0.1:8080", address)
    set_up, submit = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    _install_driver, serve = set_up.split("\n", 1)  # This environment has the driver.
    (example_url,) = re.findall(r"mysql://\S+", serve)
    (kill,) = re.findall(r"`(kill .*?)`", section)
    server_log, worker_log = clone / "server.txt", clone / "worker.txt"
    with (
        private_database("readme") as database_url,
        terminal(clone, server_log, ORBIT_HTTP_ADDR=address, ORBIT_LEASE_MS="11000") as first,
        terminal(clone, worker_log) as second,
    ):
        first.stdin.write(serve.replace(example_url, shlex.quote(database_url)))
        wait_for_output(first, server_log, "ready on")
        (login_link,) = re.findall(r"http://\S+token=\S+", server_log.read_text())
        second.stdin.write(submit)
        wait_for_output(second, worker_log, "order 3: waiting")
        with OrbitClient.from_credentials_file(clone / "var/shop.json", url=f"http://{address}") as orbit:
            *paid, slow = re.findall(r"ACCEPTED.*?([0-9a-f]{32})", worker_log.read_text())
            assert [orbit.wait_task(task_id, timeout=SECONDS).result for task_id in paid] == ["receipt-1", "receipt-2"]

            second.stdin.write(f"{kill}\n")

            assert orbit.wait_task(slow, timeout=SECONDS).state == "UNKNOWN"
            with subtests.test("in a browser"):
                resolve_in_browser(login_link, slow)
                assert orbit.wait_task(slow, timeout=SECONDS).state == "SUCCEEDED"
