"""Commands of a real process: what `orbit_settings` shows, and that wrong settings stop everything with exit 2."""

import json
import subprocess

import pytest

from orbit_project.config.configuration import VARIABLES
from tasks_app.contract.publication import pip_argument
from tasks_app.contract.version import VERSION
from tests.support.programs import program_source
from tests.support.python import run_python
from tests.support.server import ROOT

SECRET = "the-secret-that-must-not-be-shown-anywhere"


def manage(*arguments: str, **environ: str) -> subprocess.CompletedProcess[str]:
    return run_python(str(ROOT / "manage.py"), *arguments, env=environ, cwd=ROOT, timeout=60)


def test_orbit_settings_lists_every_setting_without_secrets():
    done = manage(
        "orbit_settings",
        "--json",
        ORBIT_SECRET_KEY=SECRET,
        ORBIT_METRICS_TOKEN=SECRET,
        ORBIT_LEASE_MS="20000",
        ORBIT_DATABASE_URL="mysql://orbit:hunter2@db.example/orbit",
    )

    assert done.returncode == 0, done.stderr
    lines = {line["name"]: line for line in json.loads(done.stdout)}
    assert list(lines) == [variable.name for variable in VARIABLES]
    assert lines["ORBIT_SECRET_KEY"]["value"] == "(hidden)"
    assert lines["ORBIT_LEASE_MS"] == {
        "name": "ORBIT_LEASE_MS",
        "value": "20000",
        "source": "environment",
        "default": "30000",
        "unit": "ms",
        "range": "an integer from 300 to 86400000",
        "secret": False,
        "meaning": next(variable.meaning for variable in VARIABLES if variable.name == "ORBIT_LEASE_MS"),
    }
    assert lines["ORBIT_SCAN_CYCLE_MS"]["source"] == "default"
    assert lines["ORBIT_NODE_ADDR"]["value"] is None
    assert SECRET not in done.stdout
    assert "hunter2" not in done.stdout


def test_orbit_settings_is_a_table_for_people():
    done = manage("orbit_settings", ORBIT_DEBUG="1")

    assert done.returncode == 0, done.stderr
    heading, *rows = done.stdout.splitlines()
    assert heading.split() == ["NAME", "VALUE", "SOURCE", "DEFAULT", "UNIT", "RANGE"]
    assert [row.split()[0] for row in rows] == [variable.name for variable in VARIABLES]


def test_the_version_is_orbits_and_needs_no_settings():
    done = manage("--version", ORBIT_LEASE_MS="soon")

    assert (done.returncode, done.stdout) == (0, f"{VERSION}\n")


HELP_OF_EVERY_COMMAND = program_source(__file__, "settings_command_help_of_every_command")


@pytest.mark.slow
@pytest.mark.parametrize(
    "environ", [{}, {"ORBIT_LEASE_MS": "soon", "ORBIT_DATABASE_URL": "mysql://nobody@127.0.0.1:1/x"}]
)
def test_every_command_explains_itself_whatever_the_settings_are(environ):
    done = run_python("-c", HELP_OF_EVERY_COMMAND, env=environ, cwd=ROOT, timeout=60)
    assert done.returncode == 0, done.stderr
    assert {"orbit_serve", "orbit_check", "orbit_operator", "migrate"} <= set(done.stdout.split())


@pytest.mark.parametrize("command", ["orbit_settings", "migrate"])
def test_wrong_settings_stop_every_command_with_exit_2(command):
    done = manage(command, ORBIT_SECRET_KEY=SECRET, ORBIT_LEASE_MS="soon", ORBIT_COLOUR="blue")

    assert done.returncode == 2
    assert "ORBIT_LEASE_MS: expected an integer from 300 to 86400000 (ms); found 'soon'" in done.stderr
    assert "ORBIT_COLOUR: unknown setting." in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    ("command", "variables"),
    [
        ("migrate", {"ORBIT_DATABASE_URL": "mysql://orbit@localhost/orbit"}),
        ("orbit_serve", {"ORBIT_DATABASE_URL": "mysql://orbit@localhost/orbit?ssl_mode=PREFERRED"}),
        ("check", {"ORBIT_DATABASE_URL": "sqlite:///o.db", "ORBIT_OUTBOXES": "shop/main=mysql://shop@localhost/shop"}),
    ],
)
def test_a_mysql_database_without_its_driver_names_the_extra(command: str, variables: dict[str, str]) -> None:
    without_driver = "import sys; sys.modules['MySQLdb'] = None; from orbit_project.command import main; main()"
    environ = {"ORBIT_SECRET_KEY": SECRET, **variables}

    done = run_python("-c", without_driver, command, env=environ, cwd=ROOT, timeout=60)

    assert done.returncode == 2
    assert f'pip install "{pip_argument("orbit-server", VERSION, "[mysql]")}"' in done.stderr
    assert "Traceback" not in done.stderr
