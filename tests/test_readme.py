"""Runs the README's first task in a new Django project."""

import re
import textwrap
from pathlib import Path

from tests.sdk.shell import Shell
from tests.support.doc_examples import MANAGE
from tests.support.fixtures import RunningOrbit
from tests.support.server import ROOT


def append(path: Path, code: str) -> None:
    path.write_text(f"{path.read_text()}\n{textwrap.dedent(code)}")


def test_the_first_task_returns_its_result(orbit_server: RunningOrbit, tmp_path: Path) -> None:
    settings, route, tasks, enqueue, *more_tasks = re.findall(
        r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL
    )
    shell = Shell.in_new_namespace(tmp_path, orbit_server, "default", policy="AGED")
    shell.python("-m", "django", "startproject", "mysite", ".")
    shell.python("-m", "django", "startapp", "shop")
    append(tmp_path / "mysite/settings.py", 'INSTALLED_APPS += ["shop"]')
    append(tmp_path / "mysite/settings.py", settings)
    append(tmp_path / "mysite/urls.py", route)
    shell.write("shop/tasks.py", "\n".join([tasks, *more_tasks]))
    shell.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
    manage = shell.write("manage.py", MANAGE)

    shell.python(manage, "migrate")
    with shell.in_background(manage, "orbit"):
        printed = shell.python(manage, "shell", "--verbosity", "0", "--command", enqueue)

    assert printed == "5\n"
