"""With its database down, a command prints one line. `call_command()` raises the database's exception."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.support.ports import free_port
from tests.support.python import run_python
from tests.support.server import COMMAND_SECONDS_MAX, ROOT, orbit_environ

SETTINGS = """
DEBUG, ALLOWED_HOSTS, SECRET_KEY = False, ["*"], "a-key-that-only-projects-under-test-use" * 2
TASKS["default"]["OPTIONS"]["NODE"] = {{"BIND": "127.0.0.1:{node_port}"}}
DATABASES["default"] = {database}
"""
ENGINES = ["postgresql", pytest.param("mysql", marks=pytest.mark.slow)]


def project_on(engine, folder):
    left_by_earlier_runs = shutil.ignore_patterns("*.sqlite3*", ".*", "sent-mail")
    shop = shutil.copytree(ROOT / "examples/shop", folder / "shop", ignore=left_by_earlier_runs)
    place = {"NAME": "shop", "USER": "shop", "HOST": "127.0.0.1", "PORT": free_port()}
    database = {"ENGINE": f"django.db.backends.{engine}", **place}
    with (shop / "shop/settings.py").open("a") as settings:
        settings.write(SETTINGS.format(node_port=free_port(), database=database))
    environ = {"PATH": os.environ["PATH"], "HOME": str(shop), "PYTHONPATH": f"{ROOT / 'sdk'}{os.pathsep}{ROOT}"}
    options = {"env": environ, "cwd": shop, "capture_output": True, "text": True, "timeout": COMMAND_SECONDS_MAX}
    return lambda *arguments: subprocess.run([sys.executable, "manage.py", *arguments], **options)


def server_on(engine):
    environ = orbit_environ(f"{engine}://orbit@127.0.0.1:{free_port()}/orbit", ORBIT_DEBUG="1")
    return lambda *arguments: run_python("manage.py", *arguments, env=environ, cwd=ROOT, timeout=60)


def assert_one_line(done, status):
    assert len(done.stderr.splitlines()) == 1, done.stderr
    assert "database" in done.stderr
    assert "127.0.0.1" in done.stderr
    assert done.returncode == status


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize(
    ("command", "status"),
    [
        ("orbit_tasks_worker", 1),
        ("orbit_outbox_relay --once", 1),
        ("orbit_outbox_relay --retry-refused", 1),
        ("orbit", 2),
        ("orbit_recover --dry-run", 2),
        (f"orbit_confirm_database {'1' * 32}", 2),
    ],
)
def test_a_command_of_a_project(engine, command, status, tmp_path):
    assert_one_line(project_on(engine, tmp_path)(*command.split()), status)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize(
    "command",
    ["runserver 127.0.0.1:0", "runserver 127.0.0.1:0 --noreload", "migrate", "orbit_check", "createsuperuser"],
)
def test_a_command_of_the_server(engine, command):
    assert_one_line(server_on(engine)(*command.split()), 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments", [["orbit_tasks_worker"], ["orbit_outbox_relay", "--once"], ["runserver", "127.0.0.1:0", "--noreload"]]
)
def test_call_command_and_the_traceback_option_keep_the_exception(arguments, tmp_path):
    manage = server_on("postgresql") if "runserver" in arguments else project_on("postgresql", tmp_path)

    called = manage("shell", "-c", f"from django.core.management import call_command; call_command(*{arguments})")
    assert "django.db.utils.OperationalError" in called.stderr
    assert "CommandError" not in called.stderr
    assert "django.db.utils.OperationalError" in manage(*arguments, "--traceback").stderr
