"""A Django project with `OPTIONS["NODE"]`, whose commands run as real processes."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from orbit_project.config.database_urls import parse_database_url
from tests.support import engine
from tests.support.databases import connect
from tests.support.programs import program_source
from tests.support.server import ROOT, free_port
from tests.support.waiting import eventually

SECONDS = 240.0
SECRET_KEY = "a key for this test, with more than 32 characters"
MANAGE = """
import os, sys
from django.core.management import execute_from_command_line
if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    execute_from_command_line(sys.argv)
"""
SETTINGS = program_source(__file__, "node_project_settings")
TASKS = """
import os, time
from pathlib import Path
from orbit_sdk.contrib.django import task

@task(retry=5)
def double(number):
    return 2 * number

@task(retry=5)
def held(name):
    Path(f"{name}-{os.getpid()}.started").touch()
    while not Path(name).exists():
        time.sleep(0.05)
    return name
"""
SCHEDULED = """
from datetime import timedelta

@task(schedule=timedelta(seconds={seconds}), takes_context=True, retry=5)
def tick(context):
    with open("runs.txt", "a") as runs:
        runs.write(context.task_result.id + " ")
"""
# A long-lived web process. It evaluates each line of its input and prints the value as JSON.
WEB = program_source(__file__, "node_project_web")
FAST_SCANS = {"ORBIT_SCAN_CYCLE_MS": 200}


class Copy:
    """One `manage.py orbit`."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self.output = log.read_text

    def wait_until_ready(self) -> str:
        """Return the node's URL once the worker has connected."""
        eventually(
            lambda: "orbit: worker" in self.output() or self.process.poll() is not None, SECONDS, describe=self.output
        )
        assert self.process.poll() is None, self.output()
        return str(re.findall(r"node ready on (\S+);", self.output())[0])

    def nodes(self) -> list[int]:
        return nodes_of(self.process.pid)


def nodes_of(parent: int) -> list[int]:
    return [pid for pid in children_of(parent) if "orbit_embedded" in command_of(pid)]


def children_of(parent: int) -> list[int]:
    found = []
    for children in Path(f"/proc/{parent}/task").glob("*/children"):
        with suppress(FileNotFoundError, ProcessLookupError):
            found += [int(pid) for pid in children.read_text().split()]
    return found


def command_of(pid: int) -> str:
    """The command line of a process. Empty if it has exited."""
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/cmdline").read_text()
    return ""


class Project:
    def __init__(self, folder: Path, database_url: str, stack: ExitStack) -> None:
        self.folder, self.database_url, self._stack = folder, database_url, stack
        self.node = {"DATABASE_URL": database_url, "BIND": f"127.0.0.1:{free_port()}", "SETTINGS": FAST_SCANS}
        self.keys = [SECRET_KEY]
        self.environ: dict[str, str] = {}
        (folder / "jobs").mkdir()
        files = {"manage.py": MANAGE, "settings.py": SETTINGS, "web.py": WEB, "jobs/__init__.py": ""}
        for name, text in {**files, "jobs/tasks.py": TASKS}.items():
            (folder / name).write_text(text)

    def popen(self, *arguments: str, environ=(), **options):
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("ORBIT_", "DJANGO_"))}
        import_path = os.pathsep.join([str(ROOT), str(ROOT / "sdk")])
        own = {"NODE": json.dumps(self.node), "KEYS": json.dumps(self.keys), "PYTHONPATH": import_path}
        # None of these may affect the node or the connections to it.
        leftovers = {
            "ORBIT_DEBUG": "1",
            "ORBIT_PORT": "tcp://127.0.0.1:1",
            "http_proxy": f"http://127.0.0.1:{free_port()}",
            "no_proxy": "",
        }
        environ = {**inherited, **own, **leftovers, "PYTHONUNBUFFERED": "1", **self.environ, **dict(environ)}
        process = subprocess.Popen([sys.executable, *arguments], cwd=self.folder, env=environ, **options)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def manage(self, *arguments: str, status: int = 0, **environ: str) -> str:
        process = self.popen("manage.py", *arguments, environ=environ, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        output, _ = process.communicate(timeout=SECONDS)
        assert process.returncode == status, output.decode()
        return output.decode()

    def start(self, name: str, *arguments: str) -> Copy:
        log = self.folder / f"{name}.log"
        with log.open("wb") as file:
            return Copy(self.popen("manage.py", *(arguments or ["orbit"]), stdout=file, stderr=file), log)

    def web(self, **environ: str):
        process = self.popen("web.py", environ=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

        def evaluate(expression: str):
            print(expression, file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        return evaluate

    def rows(self, query: str) -> list[tuple]:
        with closing(connect(self.database_url)) as connection:
            cursor = connection.cursor()
            cursor.execute(query)
            return list(cursor.fetchall())

    def runner_of(self, name: str) -> int:
        """The process id of the worker that has started the task `held(name)`."""
        marker = eventually(lambda: next(self.folder.glob(f"{name}-*.started"), None), SECONDS)
        return int(marker.stem.rpartition("-")[2])


def execute(url: str, *statements: str) -> None:
    with closing(connect(url)) as connection:
        for statement in statements:
            connection.cursor().execute(statement)


def project_on(url: str, folder: Path, stack: ExitStack, **database: str) -> Project:
    """A project whose own database is `url`. Its `database_url` is where Orbit's tables are expected."""
    own = parse_database_url(url)
    if own.engine == engine.SQLITE:
        orbit_url = url.replace(".sqlite3", "_orbit.sqlite3")
    elif own.engine == engine.MYSQL:
        orbit_url = url.replace(own.name, f"{own.name}_orbit")
        stack.callback(execute, url, f"DROP DATABASE IF EXISTS {own.name}_orbit")
    else:
        orbit_url = url
    folder.mkdir(exist_ok=True)
    project = Project(folder, orbit_url, stack)
    project.node = {"BIND": f"127.0.0.1:{free_port()}"}
    changes: dict[str, object] = {"NAME": own.name}
    if own.engine != engine.SQLITE:
        changes |= {"ENGINE": f"django.db.backends.{own.engine}", "OPTIONS": own.option}
        changes |= {"USER": own.user, "PASSWORD": own.password, "HOST": own.host, "PORT": own.port}
    (folder / "settings.py").write_text(f'{SETTINGS}DATABASES["default"] |= {changes | database}\n')
    return project


def create_orbit_database(url: str) -> None:
    if engine.chosen_engine() == engine.MYSQL:
        execute(url, f"CREATE DATABASE {parse_database_url(url).name}_orbit CHARACTER SET utf8mb4")
