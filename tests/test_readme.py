"""Runs the README's first task in a new Django project."""

import re
import textwrap
from pathlib import Path

from tests.sdk.shell import Shell
from tests.support.doc_examples import MANAGE
from tests.support.fixtures import RunningOrbit
from tests.support.server import ROOT

BASE_SETTINGS = """
SECRET_KEY = "test"
DEBUG = True
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "shop"]
ROOT_URLCONF = "urls"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
"""


def test_the_first_task_returns_its_result(orbit_server: RunningOrbit, tmp_path: Path) -> None:
    settings, route, tasks, enqueue, *more_tasks = re.findall(
        r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL
    )
    shell = Shell.in_new_namespace(tmp_path, orbit_server, "default", policy="AGED")
    shell.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    (tmp_path / "shop").mkdir()
    shell.write("shop/__init__.py", "")
    shell.write("shop/tasks.py", "\n".join([tasks, *more_tasks]))
    shell.write("settings.py", BASE_SETTINGS + textwrap.dedent(settings))
    shell.write("urls.py", f"from django.urls import include, path\nurlpatterns = [{route}]")
    manage = shell.write("manage.py", MANAGE)

    shell.python(manage, "migrate")
    with shell.in_background(manage, "orbit"):
        printed = shell.python(manage, "shell", "--verbosity", "0", "--command", enqueue)

    assert printed == "5\n"
