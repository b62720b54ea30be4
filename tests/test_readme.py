"""Runs the README's first task and its `curl` call in a new Django project."""

import json
import os
import re
import shutil
import subprocess
import sys
import textwrap
from contextlib import ExitStack
from pathlib import Path

import pytest
from django.core.management import call_command

from orbit_sdk.contrib.django.server.options import DEFAULT_PORT
from tests.support.fixtures import copy_schema
from tests.support.sdk.node_project import SECONDS, Project
from tests.support.server import ROOT
from tests.support.waiting import eventually

README = (ROOT / "README.md").read_text()
OPEN_SITE = """
from django.contrib.auth.models import User
from django.test import Client
browser = Client(headers={"host": "localhost"})
browser.force_login(User.objects.create_superuser("ada"))
print(browser.get("/orbit/", follow=True).status_code)
"""
READ_RESULT = """
from shop.tasks import add
result = add.get_result("{task_id}")
result.wait(timeout=200)
print(result.return_value)
"""


def append(path: Path, code: str) -> None:
    path.write_text(f"{path.read_text()}\n{textwrap.dedent(code)}")


def submit_with_curl(folder: Path, node_url: str) -> str:
    """Run the README's commands, and return the id of the task."""
    (script,) = (block for block in re.findall(r"```sh\n(.*?)```", README, re.DOTALL) if "curl " in block)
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
    settings, route, tasks, enqueue, workflow, _celery_settings = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    with ExitStack() as stack:
        project = Project(tmp_path, f"sqlite:///{tmp_path}/db_orbit.sqlite3", stack)
        copy_schema(project.database_url)
        (tmp_path / "manage.py").unlink()
        call_command("startproject", "mysite", str(tmp_path))
        (tmp_path / "shop").mkdir()
        append(tmp_path / "mysite/settings.py", 'INSTALLED_APPS += ["shop"]')
        append(tmp_path / "mysite/settings.py", settings)
        append(tmp_path / "mysite/urls.py", route)

        assert "WARNINGS" not in project.manage("migrate")
        service = project.start("service")
        stack.callback(service.process.wait, SECONDS)
        stack.callback(service.process.terminate)
        node_url = service.wait_until_ready()
        (tmp_path / "shop/tasks.py").write_text(f"{tasks}\n{workflow}")
        eventually(lambda: service.output().count("orbit: worker") > 1, SECONDS, describe=service.output)
        printed = project.manage("shell", "--verbosity", "0", "--command", enqueue + OPEN_SITE)
        with subtests.test("over HTTP"):
            if not (shutil.which("curl") and shutil.which("jq")):
                pytest.skip("needs curl and jq")
            read_result = READ_RESULT.format(task_id=submit_with_curl(tmp_path, node_url))
            assert project.manage("shell", "--verbosity", "0", "--command", read_result) == "42\n"

    assert printed == "5\n200\n"
    assert "admin site: http://127.0.0.1:8000/orbit/" in service.output()
    assert "orbit: restarting, because the code has changed" in service.output()
    assert service.process.returncode == 0
