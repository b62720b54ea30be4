"""A Django project with an atomic task that can be held before, inside and after its transaction."""

import os
import secrets
import subprocess
import sys
from contextlib import closing, contextmanager
from urllib.parse import unquote, urlsplit

from orbit_sdk import OrbitClient, RetryPolicy, SubmitTask
from tests.support.databases import connect
from tests.support.programs import program_source
from tests.support.waiting import eventually

SETTINGS = """
class Router:
    def db_for_write(self, model, **hints):
        return "ledger"

    def allow_migrate(self, db, app_label, **hints):
        return db == "ledger"

SECRET_KEY = "test"
INSTALLED_APPS = ["orbit_sdk.contrib.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}, "ledger": %r}
DATABASE_ROUTERS = [Router()]
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend"}}
"""
TASKS = program_source(__file__, "ledger_project_tasks")


class LedgerProject:
    """Its workers reach the database at `worker_url`, under REPEATABLE READ. Tasks are known by a name."""

    def __init__(self, folder, node, database_url, worker_url):
        self.folder, self.node, self._database_url = folder, node, database_url
        self.client = OrbitClient.from_credentials_file(node.aged.path, url=node.url)
        self.client.create_queue("default")
        self.task_ids = {}
        self._environ = {name: value for name, value in os.environ.items() if not name.startswith("ORBIT_")}
        self._environ.update(
            DJANGO_SETTINGS_MODULE="settings", ORBIT_URL=node.url, ORBIT_CREDENTIALS_FILE=str(node.aged.path)
        )
        (folder / "shop").mkdir()
        (folder / "shop/__init__.py").touch()
        (folder / "shop/tasks.py").write_text(TASKS)
        (folder / "settings.py").write_text(SETTINGS % _database(worker_url))
        assert self._start("migrate", "--database", "ledger").wait() == 0, self.log()
        self._table = "public.credits" if database_url.startswith("postgresql") else "credits"
        execute(database_url, f"CREATE TABLE {self._table} (name VARCHAR(100))")

    def _start(self, *arguments):
        with (self.folder / "log").open("a") as log:
            command = [sys.executable, "-m", "django", *arguments]
            return subprocess.Popen(command, cwd=self.folder, env=self._environ, stdout=log, stderr=log)

    @contextmanager
    def worker(self):
        with self._start("orbit_tasks_worker", "--concurrency", "16") as process:
            try:
                yield process
            finally:
                process.kill()

    @contextmanager
    def holding_file_lock(self):
        """On SQLite, no other process has a lock on the project's database during the block."""
        with closing(connect(self._database_url)) as connection:
            if self._database_url.startswith("sqlite"):
                connection.execute("BEGIN EXCLUSIVE")
            yield

    def submit(self, name, *, function="credit", attempts=1, hold=None):
        """With `hold`, return when the first attempt waits at that point."""
        if hold:
            (self.folder / f"{name}.{hold}.hold").touch()
        retry = RetryPolicy.safe(attempts, initial_backoff_ms=0)
        task = SubmitTask("default", f"shop.tasks.{function}", {"args": [name], "kwargs": {}}, retry=retry)
        self.task_ids[name] = self.client.submit_task(secrets.token_hex(8), task).task_id
        if hold:
            self.wait_for_point(name, hold)

    def release(self):
        for hold in self.folder.glob("*.hold"):
            hold.unlink()

    def wait_for_point(self, name, point):
        self.wait((self.folder / f"{name}.{point}").exists)

    def task(self, name):
        return self.client.get_task(self.task_ids[name])

    def attempt_states(self, name):
        return [attempt.state for attempt in self.client.task_attempts(self.task_ids[name])]

    def outcome(self, name):
        """Wait for the task's end. Return its state, its result, and how often its write was committed."""
        self.wait(lambda: self.task(name).ended)
        ((count,),) = execute(self._database_url, f"SELECT COUNT(*) FROM {self._table} WHERE name = '{name}'")
        task = self.task(name)
        return task.state, task.result, count

    def wait(self, condition):
        eventually(condition, describe=self.log)

    def log(self):
        return (self.folder / "log").read_text()[-5000:]


def execute(url, sql):
    with closing(connect(url)) as connection:
        cursor = connection.cursor()
        cursor.execute(sql)
        rows = cursor.fetchall() if cursor.description else None
        connection.commit()
        return rows


def _database(url):
    parts = urlsplit(url)
    options = {
        "sqlite": {"timeout": 1},
        "mysql": {"isolation_level": "repeatable read"},
        "postgresql": {"isolation_level": 3},
    }
    return {
        "ENGINE": f"django.db.backends.{parts.scheme.replace('sqlite', 'sqlite3')}",
        "NAME": unquote(parts.path[1:]),
        "HOST": parts.hostname or "",
        "PORT": parts.port or "",
        "USER": parts.username or "",
        "PASSWORD": unquote(parts.password or ""),
        "OPTIONS": options[parts.scheme],
    }
