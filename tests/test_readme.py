"""Runs the README's first task in a new Django project."""

import re
import textwrap
from contextlib import ExitStack
from pathlib import Path

import pytest
from django.core.management import call_command

from tests.support.fixtures import copy_schema
from tests.support.sdk.node_project import SECONDS, Project
from tests.support.server import ROOT
from tests.support.waiting import eventually

OPEN_SITE = """
from django.contrib.auth.models import User
from django.test import Client
browser = Client(headers={"host": "localhost"})
browser.force_login(User.objects.create_superuser("ada"))
print(browser.get("/orbit/", follow=True).status_code)
"""


def append(path: Path, code: str) -> None:
    path.write_text(f"{path.read_text()}\n{textwrap.dedent(code)}")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.database
@pytest.mark.timeout(900)
@pytest.mark.sqlite_only("is what startproject configures")
def test_the_first_task_returns_its_result(tmp_path: Path) -> None:
    settings, route, _celery_settings, tasks, enqueue, *more_tasks = re.findall(
        r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL
    )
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
        service.wait_until_ready()
        (tmp_path / "shop/tasks.py").write_text("\n".join([tasks, *more_tasks]))
        eventually(lambda: service.output().count("orbit: worker") > 1, SECONDS, describe=service.output)
        printed = project.manage("shell", "--verbosity", "0", "--command", enqueue + OPEN_SITE)

    assert printed == "5\n200\n"
    assert "admin site: http://127.0.0.1:8000/orbit/" in service.output()
    assert "orbit: restarting, because the code has changed" in service.output()
    assert service.process.returncode == 0
