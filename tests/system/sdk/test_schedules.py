"""Schedules in the code of a Django project and of an App, with real workers and a real node."""

import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path

import pytest

from orbit_sdk import App, Config, OrbitClient, Plan, SubmitTask
from orbit_sdk.tasks.named_schedules import ScheduleChange
from tests.support.fixtures import RunningOrbit
from tests.support.waiting import eventually

pytestmark = pytest.mark.processes
SECONDS = 90.0
FILES = {
    "settings.py": """
import os
SECRET_KEY = "test"
TIME_ZONE = "Asia/Shanghai"
INSTALLED_APPS = ["orbit_sdk.contrib.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
OPTIONS = {"DEFAULTS": {"timeout": 600}, "SCHEDULE_SOURCE": os.environ["QUEUE"]}
TASKS = {
    "default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "QUEUES": [os.environ["QUEUE"]], "OPTIONS": OPTIONS}
}
""",
    "shop/__init__.py": "",
    "shop/tasks.py": """
import os
from datetime import timedelta
from orbit_sdk.contrib.django import task

@task(schedule=os.environ.get("CRON") or timedelta(seconds=1), takes_context=True, queue_name=os.environ["QUEUE"])
def tick(context):
    with open("ticks", "a") as ticks:
        print(context.task_result.id, file=ticks)
""",
}
IN_MEMORY = """
from orbit_sdk.testing import orbit_in_memory
with orbit_in_memory() as orbit:
    orbit.advance(2 * 24 * 3600)
    orbit.run_pending()
"""


class Project:
    def __init__(self, folder: Path, **environ: str) -> None:
        self.folder = folder
        self.environ = {**os.environ, "DJANGO_SETTINGS_MODULE": "settings", **environ}
        (folder / "shop").mkdir()
        for name, text in FILES.items():
            (folder / name).write_text(text)

    def manage(self, *arguments: str, cron: str = "") -> subprocess.CompletedProcess[str]:
        command, environ = [sys.executable, "-m", "django", *arguments], {**self.environ, "CRON": cron}
        return subprocess.run(command, env=environ, cwd=self.folder, capture_output=True, text=True, timeout=SECONDS)

    @contextmanager
    def worker(self, log: str, cron: str = "") -> Iterator[None]:
        command, environ = [sys.executable, "-m", "django", "orbit"], {**self.environ, "CRON": cron}
        with (
            (self.folder / log).open("w") as output,
            subprocess.Popen(command, env=environ, cwd=self.folder, stdout=output, stderr=output) as process,
        ):
            try:
                yield
            finally:
                process.terminate()
        assert process.returncode == 0, self.read(log)

    def read(self, name: str) -> str:
        return (self.folder / name).read_text() if (self.folder / name).exists() else ""


def plan_of(orbit: OrbitClient, source: str) -> Plan | None:
    return next((plan for plan in orbit.list_plans() if plan.source == source), None)


def test_check_finds_a_bad_cron_expression(tmp_path: Path) -> None:
    done = Project(tmp_path, QUEUE="default").manage("check", cron="0 25 * * *")
    assert done.returncode != 0
    assert "schedule '0 25 * * *' is not a cron expression" in done.stderr


@pytest.mark.slow
def test_the_in_memory_orbit_fires_the_schedules_of_a_project(tmp_path: Path) -> None:
    project = Project(tmp_path, QUEUE="default")
    assert project.manage("migrate").returncode == 0
    done = project.manage("shell", "-c", IN_MEMORY, cron="0 3 * * *")
    assert len(set(project.read("ticks").split())) == 2, done.stderr


@pytest.mark.slow
@pytest.mark.smoke
def test_a_deploy_and_its_rollback(tmp_path: Path, node: RunningOrbit, orbit: OrbitClient, queue: str) -> None:
    project = Project(tmp_path, QUEUE=queue, ORBIT_URL=node.url, ORBIT_CREDENTIALS_FILE=str(node.aged.path))
    assert project.manage("migrate").returncode == 0
    with project.worker("first.log"):
        eventually(lambda: len(project.read("ticks").split()) >= 2, SECONDS, describe=lambda: project.read("first.log"))
    plan_id = plan_of(orbit, queue).plan_id
    with ExitStack() as at_end:
        at_end.callback(orbit.pause_plan, plan_id)
        with project.worker("new.log", cron="0 3 1 1 *"):
            eventually(lambda: orbit.get_plan(plan_id).active_version == 2, SECONDS)
            at_end.enter_context(project.worker("old.log"))
            eventually(lambda: "newer schedules" in project.read("old.log"), SECONDS)
            definition = orbit.get_plan(plan_id).definition
            fired = sorted(one.task_id for one in orbit.list_plan_firings(plan_id) if one.task_id)
            eventually(lambda: sorted(project.read("ticks").split()) == fired, SECONDS)
        eventually(lambda: orbit.get_plan(plan_id).active_version == 1, SECONDS)
    assert definition["schedule"] == {"cron": "0 3 1 1 *", "timezone": "Asia/Shanghai"}
    assert definition["task"]["attempt_timeout_ms"] == 600_000


def test_an_app_fires_its_schedule_until_it_is_deleted(orbit: OrbitClient, queue: str) -> None:
    config, ran = Config(default_queue=queue, schedule_source=queue), []
    name = f"tick-{secrets.token_hex(4)}"
    before, after = App(config, client=orbit), App(config, client=orbit)
    before.task(name=name, schedule=timedelta(seconds=1))(lambda: ran.append(1))
    after.task(name=name)(lambda: None)
    with before.worker():
        eventually(lambda: ran, SECONDS)
    with after.worker():
        eventually(lambda: plan_of(orbit, queue).removed, SECONDS)
    assert plan_of(orbit, queue).next_fire_times == ()


@pytest.mark.slow
def test_a_renamed_task_keeps_its_pause(tmp_path: Path, node: RunningOrbit, orbit: OrbitClient, queue: str) -> None:
    project = Project(tmp_path, QUEUE=queue, ORBIT_URL=node.url, ORBIT_CREDENTIALS_FILE=str(node.aged.path))
    code = FILES["shop/tasks.py"].replace("def tick", "def renamed").replace("@task(", "@task(aliases=['shop.old'], ")
    (tmp_path / "shop/tasks.py").write_text(code)
    assert project.manage("migrate").returncode == 0
    definition = orbit.plan_definition(SubmitTask(queue, "shop.old", {}), cron="0 3 1 1 *", timezone="UTC")
    orbit.sync_plans(queue, {"shop.old": definition}, worker_id=secrets.token_hex(16))
    orbit.pause_plan(plan_of(orbit, queue).plan_id)
    set_at_run_time = orbit.create_plan("shop.old:a", definition)

    with project.worker("worker.log"):
        eventually(lambda: plan_of(orbit, queue).removed, SECONDS, describe=lambda: project.read("worker.log"))

    assert [plan.paused for plan in orbit.list_plans() if plan.name == "shop.tasks.renamed"] == [True]
    assert orbit.get_plan(set_at_run_time.plan_id).name == "shop.tasks.renamed:a"
    ScheduleChange("shop.old:a", ["shop.old:a"], {}, None).send(orbit)
    assert set_at_run_time.plan_id not in [plan.plan_id for plan in orbit.list_plans()]
