"""Installs the Debian packages that the tests need: database servers, PgBouncer, Redis and mysqlclient's headers."""

import contextlib
import os
import shutil
import subprocess
import sysconfig
from pathlib import Path

from tests.support import postgres
from tests.support.mariadb import find_program
from tools import environment
from tools.steps import LOGS, StepFailed, emptied, run_program

LOG = LOGS / "apt.txt"
SERVER = ("mariadb-server-core", "mariadb-client-core")


def missing() -> list[str]:
    """The packages that are needed and not installed."""
    names: list[str] = []
    has_server = find_program("mariadbd") and find_program("mariadb-install-db")
    if not has_server and not os.environ.get("ORBIT_TEST_MYSQL_URL"):
        names += SERVER
    if shutil.which("mariadb-dump") is None:
        names.append("mariadb-client")
    if postgres.find_programs() is None:  # Even with a given server, the tests need pg_dump and private servers.
        names.append("postgresql")
    if find_program("pgbouncer") is None:
        names.append("pgbouncer")
    if find_program("redis-server") is None:  # Celery on Redis is the reference for Celery on Orbit.
        names.append("redis-server")
    if not environment.is_installed("mysql"):
        names += _missing_for_the_driver()
    return names


def _missing_for_the_driver() -> list[str]:
    """mysqlclient comes as source only: it wants a compiler, Python's headers and MariaDB's client library."""
    names = []
    if shutil.which("pkg-config") is None:
        names += ["pkg-config", "libmariadb-dev"]
    elif not any(_succeeds("pkg-config", "--exists", name) for name in ("libmariadb", "mysqlclient", "mariadb")):
        names.append("libmariadb-dev")
    if shutil.which("gcc") is None and shutil.which("cc") is None:
        names.append("gcc")
    if not (Path(sysconfig.get_path("include")) / "Python.h").exists():
        names.append("python3-dev")
    return names


def _succeeds(*command: str) -> bool:
    return subprocess.run(command, capture_output=True, stdin=subprocess.DEVNULL, check=False).returncode == 0


def ensure() -> list[str]:
    """Install what is missing with apt, as root or by sudo without a password; what was installed.

    Raises StepFailed with one sentence that says what to install where that is not possible.
    """
    names = missing()
    if not names:
        return []
    command = f"apt-get install -y --no-install-recommends {' '.join(names)}"
    sudo = [] if os.geteuid() == 0 else ["sudo", "-n"]
    can_be_root = not sudo or (shutil.which("sudo") and _succeeds(*sudo, "true"))
    if not can_be_root or shutil.which("apt-get") is None:
        raise StepFailed(
            f"the tests need {', '.join(names)}, and only root can install them",
            next_command=f"sudo {command}",
        )
    emptied(LOG)
    as_root = [*sudo, "env", "DEBIAN_FRONTEND=noninteractive"]
    # errors from unrelated package sources are harmless; the install reports real ones
    with contextlib.suppress(StepFailed):
        run_program([*as_root, "apt-get", "update"], log=LOG)
    cause = f"apt could not install {', '.join(names)}"
    run_program([*as_root, *command.split()], log=LOG, cause=cause, next_command=f"sudo {command}")
    return names
