"""Installs what the tests need, and starts their database servers.

These servers use temporary directories. On a server given by ORBIT_TEST_MYSQL_URL or ORBIT_TEST_POSTGRES_URL, the
tests use only their own databases.
"""

import os
import shutil
import sqlite3
from contextlib import ExitStack

from orbit_project.config.setting_text import without_password
from tests.support import project_environments
from tests.support.mariadb import MariaDBUnavailable, start_private_mariadb
from tests.support.postgres import PostgresUnavailable, private_postgres
from tests.support.project_environments import PINNED_DJANGO
from tools import environment, system_packages
from tools.steps import LOGS, StepFailed, Steps, emptied, run_program
from tools.suite import wheels
from tools.suite.parts import Part
from tools.suite.wheels import Installation

SERVER_VARIABLES = {"mysql": "ORBIT_TEST_MYSQL_URL", "postgresql": "ORBIT_TEST_POSTGRES_URL"}


def prepare() -> None:
    """Everything that the tests need on this machine. Raises StepFailed."""
    steps = Steps("Orbit · getting ready", 2)
    with steps.step("packages") as step:
        installed = system_packages.ensure()
        step.result = f"installed {' '.join(installed)}" if installed else "nothing to install"
    for_browsers = () if chromium() is None else (environment.BROWSER_GROUP,)
    environment.ensure_step(steps, (*environment.TEST_GROUPS, *for_browsers))


def compile_tests() -> None:
    """Cache the bytecode of the tests and of what they import. Raises StepFailed.

    In a fresh clone, the processes that start together would otherwise each compile every module.
    """
    run_program(
        [environment.PYTHON, "-m", "pytest", "--collect-only", "-qqq"],
        environ=environment.clean_environ(PYTHONDONTWRITEBYTECODE=""),
        log=emptied(LOGS / "collect-tests.txt"),
        cause="pytest could not collect the tests",
        next_command=".venv/bin/pytest --collect-only -q",
    )


def installation_for(part: Part) -> Installation:
    """Return the installation that a part tests, after building its environments if needed. Raises StepFailed."""
    try:
        if part.has_projects:
            project_environments.build_all()
        if part.has_wheels:
            return wheels.install()
        return Installation(project_environments.server_python(part.django or PINNED_DJANGO))
    except project_environments.EnvironmentUnavailable as reason:
        raise StepFailed(str(reason), next_command="make test-django") from reason


def chromium() -> str | None:
    """The browser for the tests of pages, if there is one: only `.ci/run` installs it. The headless shell is faster."""
    return shutil.which("chromium-headless-shell") or shutil.which("chromium")


def start_engine(engine: str, mysql: str, stack: ExitStack) -> dict[str, str]:
    """Provides an engine until the stack is unwound and prints which. Returns the environment for its parts."""
    own = {name: value for name, value in os.environ.items() if name.startswith("ORBIT_TEST_")}
    own["ORBIT_TEST_ENGINE"] = engine
    if engine == "sqlite":
        print(f"engine: sqlite ✓ {sqlite3.sqlite_version}")
    elif mysql:
        try:
            mysqld = project_environments.mysql_program(mysql)
            server = stack.enter_context(start_private_mariadb(scratch=True, mysqld=mysqld))
        except (project_environments.EnvironmentUnavailable, MariaDBUnavailable) as reason:
            raise StepFailed(f"the private MySQL did not start: {reason}", next_command="make doctor") from reason
        own["ORBIT_TEST_MYSQL_URL"] = server.url
        print(f"engine: mysql ✓ {server.version} (private, port {server.port})")
    elif given := own.get(SERVER_VARIABLES[engine]):
        print(f"engine: {engine} ✓ {without_password(given)} (given)")
    elif engine == "postgresql":
        try:
            postgres = stack.enter_context(private_postgres())
        except PostgresUnavailable as reason:
            next_command = "make doctor   (or set ORBIT_TEST_POSTGRES_URL)"
            raise StepFailed(f"the private PostgreSQL did not start: {reason}", next_command=next_command) from reason
        own["ORBIT_TEST_POSTGRES_URL"] = postgres.url
        print(f"engine: postgresql ✓ (private, port {postgres.port})")
    else:
        try:
            server = stack.enter_context(start_private_mariadb(scratch=True))
        except MariaDBUnavailable as reason:
            next_command = "make doctor   (or set ORBIT_TEST_MYSQL_URL)"
            raise StepFailed(f"the private MariaDB did not start: {reason}", next_command=next_command) from reason
        own["ORBIT_TEST_MYSQL_URL"] = server.url
        print(f"engine: mariadb ✓ {server.version} (private, port {server.port})")
    # Dozens of processes import the same modules: without bytecode each would compile them again.
    return environment.clean_environ(**own, PYTHONDONTWRITEBYTECODE="")
