"""Runs the guide's steps for one machine in a temporary directory, as the current user."""

import ctypes
import json
import os
import re
import shlex
import stat
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

import pytest

from orbit_project.config.configuration import load
from tests.support.fixtures import migrated_database
from tests.support.in_turn import in_turn
from tests.support.ports import free_port
from tests.support.server import ROOT
from tests.system.deploy.guide import DEPLOY, shell_blocks
from tests.system.deploy.nodes import request, running_node

STEPS = dict(enumerate(shell_blocks("One machine, step by step"), 1))
SYSTEMD_LIBRARY = "systemd/libsystemd-shared-*.so"
URLS = [
    "mysql://orbit:plain@db.internal:3306/orbit",
    "mysql://orbit:pw@db.internal/orbit?ssl_ca=/etc/ca.pem&ssl_cert=/etc/cert.pem&ssl_key=/etc/key.pem",
    *(
        f"mysql://orbit:{password}@db.internal/orbit"
        for password in ("a&b", "a|b", r"a\1\\b\n", "$HOME${x}$(x)`x`", "it's''", 'a"b', "a b;c", "%40%25s", "pä!*~")
    ),
    "sqlite:////srv/ends with a backslash\\",
]


@dataclass(frozen=True)
class Machine:
    """The guide's directories below `root`. No user is switched, and systemctl does nothing."""

    root: Path
    port: int

    @property
    def environment_file(self) -> Path:
        return self.root / "etc/orbit/orbit.env"

    def relocate(self, text: str) -> str:
        moved = re.sub(r"/opt/orbit|/etc/orbit|/etc/systemd", lambda path: f"{self.root}{path[0]}", text)
        return moved.replace(":8080", f":{self.port}").replace("-g orbit", f"-g {os.getgid()}")

    def run(self, script: str, **environ: str) -> str:
        stand_ins = 'runuser() { shift 3; env "$@"; }; systemctl() { :; }\n'
        done = subprocess.run(
            ["bash", "-euc", stand_ins + self.relocate(script)],
            env={"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", **environ},
            capture_output=True,
            text=True,
            timeout=240,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    """The state after step 3."""
    for folder in ("opt/orbit/var", "etc/orbit", "etc/systemd/system"):
        (tmp_path / folder).mkdir(parents=True)
    for name, target in {"docs": ROOT / "docs", "manage.py": ROOT / "manage.py", ".venv": Path(sys.prefix)}.items():
        (tmp_path / "opt/orbit" / name).symlink_to(target)
    return Machine(tmp_path, free_port())


def read_with_sh(path: Path) -> dict[str, str]:
    printed = subprocess.check_output(["/bin/sh", "-euc", 'set -a; . "$0"; env -0', path], env={}, text=True)
    return dict(entry.split("=", 1) for entry in printed.split("\0") if entry.startswith("ORBIT_"))


def read_with_systemd(path: Path) -> dict[str, str]:
    """Calls the function that systemd itself uses for `EnvironmentFile=`."""
    libraries = [path for folder in ("lib*", "lib/*") for path in Path("/usr").glob(f"{folder}/{SYSTEMD_LIBRARY}")]
    if not libraries:
        pytest.skip("systemd is not installed")
    entries = ctypes.POINTER(ctypes.c_char_p)()
    assert ctypes.CDLL(str(libraries[0])).load_env_file(None, bytes(path), ctypes.byref(entries)) >= 0
    environ = {}
    for entry in entries:
        if entry is None:
            break
        name, _, value = entry.decode().partition("=")
        environ[name] = value
    return environ


@pytest.mark.slow
@pytest.mark.parametrize("read", [read_with_sh, read_with_systemd])
@in_turn("url", URLS)
def test_the_database_url_reaches_the_node_unchanged(
    machine: Machine, read: Callable[[Path], dict[str, str]], url: str
):
    machine.run(STEPS[4], DATABASE_URL=url)

    environ = read(machine.environment_file)

    assert environ["ORBIT_DATABASE_URL"] == url
    assert "change-me" not in load(environ).secret_key
    assert stat.S_IMODE(machine.environment_file.stat().st_mode) == 0o640


@pytest.mark.slow
@pytest.mark.processes
def test_the_steps_give_a_ready_node_a_credential_and_an_admin_who_can_log_in(machine: Machine):
    unit = dict(re.findall(r"^(\w+)=(.*)$", (DEPLOY / "orbit.service").read_text(), re.MULTILINE))
    with migrated_database("guide") as url:
        machine.run(STEPS[4] + STEPS[5], DATABASE_URL=url)
        environ = read_with_sh(Path(machine.relocate(unit["EnvironmentFile"])))
        _python, _manage, *arguments = shlex.split(unit["ExecStart"])
        with running_node(arguments, environ, machine.port):
            machine.run(unit["ExecStartPost"])
            machine.run(STEPS[6] + STEPS[7])

            token = json.loads((machine.root / "opt/orbit/var/shop.credentials.json").read_text())["token"]
            queues = request(machine.port, "/v1/queues", {"Authorization": f"Bearer {token}"})
            password_file = machine.root / "etc/orbit/admin-password"
            session = _log_in(machine.port, "admin", password_file.read_text().strip())
            index = request(machine.port, "/admin/", {**THROUGH_THE_BALANCER, "Cookie": session})

    assert (queues.status, index.status) == (200, 200)
    assert stat.S_IMODE(password_file.stat().st_mode) == 0o600


THROUGH_THE_BALANCER = {"Host": "orbit.example.com", "X-Forwarded-Proto": "https", "X-Forwarded-For": "192.0.2.7"}


def _log_in(port: int, user: str, password: str) -> str:
    """Returns the cookies of the session."""
    form = request(port, "/admin/login/", THROUGH_THE_BALANCER)
    csrf_token = re.findall(r'name="csrfmiddlewaretoken" value="(\w+)"', form.text)[0]
    headers = {
        **THROUGH_THE_BALANCER,
        "Origin": "https://orbit.example.com",
        "Cookie": form.cookies,
        "Content-Type": "application/x-www-form-urlencoded",
    }
    fields = {"username": user, "password": password, "csrfmiddlewaretoken": csrf_token}
    answer = request(port, "/admin/login/", headers, body=urlencode(fields))
    assert answer.status == 302, answer.text
    return answer.cookies
