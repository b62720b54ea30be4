"""Django 6.1's system checks connect to every database by default. Orbit's commands behave as on 6.0."""

import os
import shutil
import subprocess

import pytest

from tests.support.ports import free_port
from tests.support.project_environments import DJANGO_VERSIONS, server_python
from tests.support.server import COMMAND_SECONDS_MAX, ROOT, orbit_environ
from tests.support.waiting import eventually

pytestmark = pytest.mark.parametrize("django", DJANGO_VERSIONS)

SERVER_COMMANDS = (
    "orbit_application show shop",
    "orbit_bootstrap --application shop --namespace main --environment test --output OUTPUT",
    "orbit_check",
    f"orbit_confirm_copy {'1' * 32}",
    "orbit_credential list --application shop",
    "orbit_login_link --url http://127.0.0.1:8080",
    "orbit_namespace show shop main",
    "orbit_node_gateway --bind 127.0.0.1:0",
    "orbit_operator list",
    "orbit_operator untie ada",
    "orbit_prune",
    "orbit_recover --dry-run",
    "orbit_release_namespace shop/main",
)
SETTINGS = """
DEBUG, ALLOWED_HOSTS, SECRET_KEY = False, ["*"], "a-key-that-only-projects-under-test-use" * 2
TASKS["default"]["OPTIONS"]["NODE"] = {{"BIND": "127.0.0.1:{port}"}}
"""
TASK = """
@task(process=True)
def leave_mark():
    open("mark", "w").close()
"""


@pytest.fixture
def shop(tmp_path):
    left_by_earlier_runs = shutil.ignore_patterns("*.sqlite3*", ".*", "sent-mail")
    folder = shutil.copytree(ROOT / "examples/shop", tmp_path / "shop", ignore=left_by_earlier_runs)
    append(folder / "shop/settings.py", SETTINGS.format(port=free_port()))
    append(folder / "shop/tasks.py", TASK)
    return folder


def append(path, text):
    path.write_text(path.read_text() + text)


def project_environ(folder):
    """The environments of other Django versions find the server's packages only on PYTHONPATH."""
    return {"PATH": os.environ["PATH"], "HOME": str(folder), "PYTHONPATH": str(ROOT)}


def manage(django, folder, *arguments, environ=None):
    return subprocess.run(
        [server_python(django), "manage.py", *arguments],
        env=environ or project_environ(folder),
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=COMMAND_SECONDS_MAX,
    )


def add_unreachable_database(shop, alias, engine):
    database = {"ENGINE": f"django.db.backends.{engine}", "NAME": "shop", "USER": "shop", "HOST": "127.0.0.1"}
    append(shop / "shop/settings.py", f"DATABASES[{alias!r}] = {database | {'PORT': free_port()}}\n")


@pytest.mark.parametrize("engine", ["mysql", "postgresql"])
@pytest.mark.parametrize("command", SERVER_COMMANDS)
def test_a_server_command_reports_it_without_a_traceback(django, engine, command, tmp_path):
    environ = {**orbit_environ(f"{engine}://orbit@127.0.0.1:{free_port()}/orbit"), "ORBIT_DEBUG": "1"}
    arguments = [str(tmp_path / "output") if word == "OUTPUT" else word for word in command.split()]
    done = manage(django, ROOT, *arguments, environ=environ)
    assert "CommandError: the database cannot be used: " in done.stderr
    assert "Traceback" not in done.stderr
    assert done.returncode == 1


@pytest.mark.parametrize("engine", ["mysql", "postgresql"])
def test_the_worker_reports_it_without_a_traceback(django, engine, shop):
    add_unreachable_database(shop, "default", engine)
    done = manage(django, shop, "orbit")
    assert "CommandError: cannot connect to the project's database: " in done.stderr
    assert "Traceback" not in done.stderr
    assert done.returncode == 2


def test_tasks_run_while_a_database_that_they_do_not_use_is_down(django, shop):
    add_unreachable_database(shop, "archive", "mysql")
    for arguments in (
        ["migrate"],
        ["shell", "-c", "from shop.tasks import leave_mark; leave_mark.enqueue()"],
        ["orbit", "--burst", "--processes", "2"],
        ["orbit_outbox_relay", "--once"],
    ):
        done = manage(django, shop, *arguments)
        assert done.returncode == 0, f"{arguments}\n{done.stdout}\n{done.stderr}"
        assert "Traceback" not in done.stdout + done.stderr
    assert (shop / "mark").exists()


def test_a_celery_worker_does_not_wait_for_a_database_that_it_does_not_use(django, shop):
    add_unreachable_database(shop, "archive", "mysql")
    environ = project_environ(shop) | {"DJANGO_SETTINGS_MODULE": "shop.celery_settings"}
    enqueue = "from shop.celery import welcome; welcome.delay('ada@example.com')"
    for arguments in (["migrate"], ["shell", "-c", enqueue]):
        done = manage(django, shop, *arguments, environ=environ)
        assert done.returncode == 0, done.stderr

    log = shop / "worker.log"
    log.touch()
    command = [server_python(django), "-m", "celery", "--app", "shop", "worker", "-c1", "-linfo", f"--logfile={log}"]
    with subprocess.Popen(command, env=environ, cwd=shop) as worker:
        try:
            eventually(lambda: list(shop.glob("sent-mail/*")), COMMAND_SECONDS_MAX, describe=log.read_text)
        finally:
            worker.terminate()
    assert worker.returncode == 0, log.read_text()
