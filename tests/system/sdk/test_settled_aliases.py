"""`manage.py orbit --backend ALIAS` follows `on_settled` in the namespace of that alias."""

import shutil

from tests.sdk.shell import Shell
from tests.support.doc_examples import MANAGE
from tests.support.programs import program_source

SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["shop", "orbit_sdk.contrib.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
TASKS = {
    alias: {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"CREDENTIALS_FILE": f"{alias}.json"}}
    for alias in ("default", "billing")
}
"""
TASKS = program_source(__file__, "settled_aliases_tasks")
SETTLE = program_source(__file__, "settled_aliases_settle")


def test_the_worker_of_a_second_alias_runs_its_follow_up_task(orbit_server, tmp_path):
    for alias in ("default", "billing"):
        shell = Shell.in_new_namespace(tmp_path, orbit_server, "default", policy="AGED")
        shutil.copy(tmp_path / "orbit.json", tmp_path / f"{alias}.json")
    shell.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    (tmp_path / "shop").mkdir()
    shell.write("shop/__init__.py", "")
    shell.write("shop/tasks.py", TASKS)
    shell.write("settings.py", SETTINGS)
    manage = shell.write("manage.py", MANAGE)
    shell.python(manage, "migrate")

    with shell.in_background(manage, "orbit", "--backend", "billing"):
        printed = shell.python(manage, "shell", "--verbosity", "0", "--command", SETTLE)

    assert printed == "SUCCEEDED SUCCEEDED\n"
