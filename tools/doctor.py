"""`make doctor`: reports what is missing on this machine, and how to install it.

It inspects the database configured by the ORBIT_… variables without changing it. The final round trip uses a temporary
database.
"""

import json
import os
import platform
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.support.mariadb import server_version
from tools import demo, environment, system_packages
from tools.environment import PYTHON, VENV, clean_environ, own_settings
from tools.node import CHECKOUT, Node, bootstrap_command, debug_environ, manage
from tools.steps import LOGS, ROOT, StepFailed, emptied, relative

SQLITE_MIN = (3, 37)


class Findings:
    """Prints findings, and counts those that need a fix."""

    def __init__(self) -> None:
        self.to_fix = 0

    def line(self, name: str, ok: bool, seen: str, fix: str = "") -> bool:
        """Print one finding; returns `ok`."""
        print(f" {'OK ' if ok else 'FIX'}  {name:<14} {seen}", flush=True)
        if not ok:
            self.to_fix += 1
            print(f"{'':<21}→ {fix}")
        return ok


def main() -> int:
    sys.stdout.reconfigure(errors="replace", line_buffering=True)  # type: ignore[union-attr]
    print("Orbit doctor")
    findings = Findings()
    _check_machine(findings)
    missing = [group for group in environment.RUN_GROUPS if not environment.is_installed(group)]
    seen = f"{relative(VENV)} lacks {', '.join(missing)}" if missing else relative(VENV)
    if findings.line("environment", not missing, seen, "make demo   (installs it)") and _check_settings(findings):
        # In a process that has Django; it prints its own findings, and its exit status is the number to fix.
        command = (PYTHON, "-m", "tools.doctor_database")
        findings.to_fix += subprocess.call(command, env=_own_environ(), stdin=subprocess.DEVNULL, cwd=ROOT)
        _round_trip(findings)
    _check_tests(findings)
    print(f" {findings.to_fix} to fix" if findings.to_fix else " All checks passed.")
    return 1 if findings.to_fix else 0


def _check_machine(findings: Findings) -> None:
    findings.line("Python", True, platform.python_version())
    embedded = sqlite3.sqlite_version_info
    findings.line("SQLite", embedded >= SQLITE_MIN, sqlite3.sqlite_version, "a Python with SQLite 3.37 or newer")
    try:
        LOGS.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=LOGS):
            findings.line("write access", True, relative(LOGS.parent) + "/")
    except OSError as error:
        folder = relative(LOGS.parent)
        findings.line("write access", False, f"{folder}/: {error}", f"chown -R $USER {folder}")
    try:
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            findings.line("free port", True, f"127.0.0.1:{probe.getsockname()[1]}")
    except OSError as error:
        findings.line("free port", False, str(error), "allow programs to listen on the loopback interface")


def _check_settings(findings: Findings) -> bool:
    """The settings as a command would find them; debug is assumed only where there is no secret key."""
    command = (*CHECKOUT, "orbit_settings", "--json")
    done = subprocess.run(command, env=_own_environ(), stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode != 0:
        lines = done.stderr.splitlines()
        wrong = [line for line in lines if line.startswith("ORBIT_")] or lines[-1:]
        return findings.line("settings", False, "; ".join(wrong), "correct or unset these variables")
    known = {line["name"] for line in json.loads(done.stdout)}
    given = sorted(known & set(os.environ))
    seen = ", ".join(given) if given else "all defaults"
    if "ORBIT_SECRET_KEY" not in given:
        seen += " (checked in debug mode because ORBIT_SECRET_KEY is not set)"
    return findings.line("settings", True, seen)


def _own_environ() -> dict[str, str]:
    own = own_settings()
    return clean_environ(**(own if "ORBIT_SECRET_KEY" in own else debug_environ() | own))


def _round_trip(findings: Findings) -> None:
    """Submits, claims and finishes tasks through a node, on a temporary database."""
    began = time.monotonic()
    log = emptied(LOGS / "doctor.txt")
    try:
        with tempfile.TemporaryDirectory(prefix="orbit-doctor-", ignore_cleanup_errors=True) as home:
            environ = debug_environ(ORBIT_DATABASE_URL=f"sqlite:///{home}/orbit.sqlite3")
            credentials = Path(home, "credentials.json")
            for command in (("migrate", "--verbosity", "0"), bootstrap_command("doctor", credentials)):
                manage(environ, *command, log=log, cause=f"{command[0]} failed")
            with Node(environ, log_name="doctor-server.txt") as node:
                demo.run_example("priority", node.url, credentials)
        seconds = time.monotonic() - began
        findings.line("round trip", True, f"3 tasks submitted, claimed and finished in {seconds:.1f} s")
    except StepFailed as failure:
        findings.line("round trip", False, failure.cause, f"read {relative(failure.log or log)}")


def _check_tests(findings: Findings) -> None:
    """Checks the test dependencies. Orbit runs without them, so they never count as problems."""
    version = server_version()
    missing = system_packages.missing()
    print(f" {'OK ' if not missing else '-  '}  for make test  ", end="")
    if missing:
        print(f"it will install {', '.join(missing)} with apt")
    else:
        print(f"MariaDB {version}" if version else "the server of ORBIT_TEST_MYSQL_URL")


if __name__ == "__main__":
    sys.exit(main())
