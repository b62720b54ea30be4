"""A Django project on disk, with real worker processes."""

import os
import subprocess
import sys
from contextlib import contextmanager

from orbit_sdk import OrbitClient
from tests.support.waiting import eventually

SECONDS = 90.0
FILES = {
    "settings.py": """
SECRET_KEY = "test"
INSTALLED_APPS = ["orbit_sdk.contrib.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "QUEUES": []}}
""",
    "manage.py": """
import sys, django
django.setup()
from django.core.management import execute_from_command_line
from orbit_sdk.contrib.django.worker import admin_mail, unserved
admin_mail.UNKNOWN_CHECK_SECONDS = unserved.CHECK_SECONDS = 0.2
execute_from_command_line(sys.argv)
""",
    "shop/__init__.py": "",
    "shop/foreign.py": "open('foreign-was-imported', 'w').close()",
    "shop/jobs.py": """
import os, time
from orbit_sdk import Unknown
from orbit_sdk.contrib.django import task

@task
def touch(name):
    open(name, "a").write("x")

@task
def hold():
    open("holding", "a").write("x")
    while not os.path.exists("release"):
        time.sleep(0.05)

@task
def doubt():
    raise Unknown("no answer")
""",
    "shop/billing.py": """
from orbit_sdk import Unknown
from orbit_sdk.contrib.django import task

@task(on_settled="shop.billing.settled")
def charge():
    raise Unknown("no answer")

@task
def settled(outcome):
    open(outcome, "w").close()
""",
}


class Project:
    def __init__(self, folder, url):
        self.folder = folder
        self.client = OrbitClient.from_credentials_file(folder / "orbit.json", url=url)
        self.environ = {name: value for name, value in os.environ.items() if not name.startswith("ORBIT_")}
        self.environ.update(DJANGO_SETTINGS_MODULE="settings", ORBIT_URL=url, ORBIT_CREDENTIALS_FILE="orbit.json")
        (folder / "shop").mkdir()
        for name, text in FILES.items():
            (folder / name).write_text(text)

    def manage(self, *arguments):
        subprocess.run([sys.executable, "manage.py", *arguments], cwd=self.folder, env=self.environ, check=True)

    def run(self, code):
        self.manage("shell", "-c", f"from shop import billing, jobs; {code}")

    @contextmanager
    def worker(self, *flags):
        command = [sys.executable, "manage.py", "orbit_tasks_worker", "--drain-timeout", "1", *flags]
        with (
            (self.folder / "log").open("w") as log,
            subprocess.Popen(command, cwd=self.folder, env=self.environ, stdout=log, stderr=log) as process,
        ):
            try:
                yield
            finally:
                process.terminate()

    def log(self):
        return (self.folder / "log").read_text()

    def wait(self, condition):
        eventually(condition, SECONDS, describe=self.log)

    def wait_for_file(self, name):
        self.wait((self.folder / name).exists)
