"""`make test` and `make test-all`: runs the tests on SQLite, MariaDB and PostgreSQL, which it installs and starts.

It first prints which engines will run, and fails if one is unavailable. The servers that it starts use temporary
directories. On a server given by ORBIT_TEST_MYSQL_URL or ORBIT_TEST_POSTGRES_URL, it uses only its own databases.
"""

import argparse
import os
import shutil
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

from orbit_project.config.setting_text import without_password
from tests.support import project_environments
from tests.support.mariadb import MariaDBUnavailable, start_private_mariadb
from tests.support.postgres import PostgresUnavailable, private_postgres
from tests.support.scratch import one_run
from tools import environment, system_packages
from tools.environment import PYTHON
from tools.steps import ROOT, StepFailed, Steps, relative, run_main

INTERRUPTED, NOTHING_COLLECTED = 2, 5  # exit statuses of pytest
SERVER_VARIABLES = {"mysql": "ORBIT_TEST_MYSQL_URL", "postgresql": "ORBIT_TEST_POSTGRES_URL"}


@dataclass(frozen=True)
class Part:
    """One run of pytest: which tests of the suite, with how many processes, on which engines."""

    name: str
    selection: str
    engine: str
    processes: int
    paths: tuple[str, ...] = ()
    # How tests are shared out. Those of a file may share a node and what is on it, so they stay together and in order.
    dist: tuple[str, ...] = ("loadfile", "--no-loadscope-reorder")
    django: str = ""  # the name of a file in requirements/django; if empty, the tests run in `.venv`
    python: Path = PYTHON  # used if `django` is empty

    def narrowed(self, markers: str) -> "Part":
        return replace(self, selection=f"({self.selection}) and {markers}")


# Tests without a database run once, with SQLite. Tests of layers above the domain (pages, commands, requests, most
# tests that start a node) are marked `one_engine` and run on MariaDB. Every process collects all tests, so only that
# part, whose tests often wait for nodes, has more processes than cores.
WHOLE = (
    Part("parallel", "not serial and not browser and (not one_engine or sqlite_only)", "sqlite", 2),
    Part(
        "parallel", "not serial and not browser and (database or processes or mariadb_only or server_only)", "mysql", 4
    ),
    Part("parallel", "on_postgresql", "postgresql", 3),
    Part("fault runs", "serial", "mysql", 2, ("tests/faults",)),
)
# Run separately because Playwright's event loop stays in the thread, and on one engine because pages look the same on
# all.
IN_A_BROWSER = Part("in a browser", "browser", "mysql", 2, ("tests/browser",), ("worksteal",))
# The pure logic, and accepting, claiming and running tasks.
CORE = (
    *("tests/tasks_app", "tests/workers_app", "tests/lifecycle_app"),
    *("--ignore=tests/tasks_app/api", "--ignore=tests/tasks_app/management"),
)
FAST = Part("fast", "not slow and not processes and (main_job or not database)", "sqlite", 2, CORE, ("worksteal",))


def prepare() -> None:
    """Everything that the tests need on this machine. Raises StepFailed."""
    steps = Steps("Orbit · getting ready", 2)
    with steps.step("packages") as step:
        environment.require_python()
        installed = system_packages.ensure()
        step.result = f"installed {' '.join(installed)}" if installed else "nothing to install"
    for_browsers = () if chromium() is None else (environment.BROWSER_GROUP,)
    environment.ensure_step(steps, (*environment.TEST_GROUPS, *for_browsers))


def python_with(django: str) -> Path:
    """Return the Python of the environment with that Django version, after building it if needed. Raises StepFailed."""
    try:
        return project_environments.server_python(django)
    except project_environments.EnvironmentUnavailable as reason:
        raise StepFailed(str(reason), next_command=f"make test DJANGO={django}") from reason


def chromium() -> str | None:
    """The browser for the tests of pages, if there is one: only `.ci/run` installs it. The headless shell is faster."""
    return shutil.which("chromium-headless-shell") or shutil.which("chromium")


def names_paths(arguments: list[str]) -> bool:
    return any((ROOT / argument.partition("::")[0]).exists() for argument in arguments)


def select(parts: list[Part], arguments: list[str], *, everything: bool, rest: bool) -> list[Part]:
    """The marker `extended` divides each part between `make test` and `--rest`. Tests that are named always run."""
    if rest:
        return [part.narrowed("extended") for part in parts]
    if everything or names_paths(arguments) or any(argument.startswith(("-k", "--lf")) for argument in arguments):
        return parts
    # Serial tests are always extended.
    return [part.narrowed("not extended") for part in parts if not part.selection.startswith("serial")]


def run(parts: list[Part], arguments: list[str]) -> int:
    """Run the parts one after another; the exit status of `make test`."""
    results = []
    with ExitStack() as stack:
        environs = {engine: _set_up(engine, stack) for engine in dict.fromkeys(part.engine for part in parts)}
        for part in parts:
            began = time.monotonic()
            status = _pytest(part, environs[part.engine], arguments)
            if status == INTERRUPTED:
                return status
            if status != NOTHING_COLLECTED:
                results.append((f"{part.engine}, {part.name}:", status, time.monotonic() - began))
    if not results:
        raise StepFailed("no test was selected", next_command="make test")
    for name, status, seconds in results:
        print(f"{name:<32}{'passed' if status == 0 else f'FAILED ({status})'} in {seconds:.0f} s")
    return 1 if any(status for _, status, _ in results) else 0


def _set_up(engine: str, stack: ExitStack) -> dict[str, str]:
    """Provides an engine until the stack is unwound and prints which. Returns the environment for its parts."""
    own = {name: value for name, value in os.environ.items() if name.startswith("ORBIT_TEST_")}
    own |= one_run() | {"ORBIT_TEST_ENGINE": engine}
    stack.callback(shutil.rmtree, own["ORBIT_TEST_DIRECTORY"], ignore_errors=True)
    if engine == "sqlite":
        print(f"engine: sqlite ✓ {sqlite3.sqlite_version}")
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


def _pytest(part: Part, environ: dict[str, str], arguments: list[str]) -> int:
    print(f"\n== {part.engine}, {part.name}: pytest -m '{part.selection}'", flush=True)
    options = ("-q", "-m", part.selection, "-n", str(part.processes), "--dist", *part.dist)
    python = python_with(part.django) if part.django else part.python
    command = [str(python), "-m", "pytest", *options, *(() if names_paths(arguments) else part.paths), *arguments]
    environ = {**environ, "ORBIT_TEST_DJANGO": part.django}
    return subprocess.run(command, env=environ, cwd=ROOT, stdin=subprocess.DEVNULL, check=False).returncode


def main() -> int:
    parser = argparse.ArgumentParser(description="Run the tests on every engine; other arguments go to pytest.")
    parser.add_argument("--fast", action="store_true", help="run only the unit tests and the main workflow, on SQLite")
    parser.add_argument("--all", action="store_true", help="run the full suite")
    parser.add_argument("--rest", action="store_true", help="run only the tests that `make test` leaves out")
    parser.add_argument("--prepare", action="store_true", help="install the test dependencies and exit")
    parser.add_argument("--engine", choices=("sqlite", *SERVER_VARIABLES), help="use only this database engine")
    parser.add_argument("--django", choices=project_environments.django_versions(), help="use this version of Django")
    options, arguments = parser.parse_known_args()
    prepare()
    django = options.django or ""
    if django:
        with Steps(f"Orbit · preparing the environment for Django {django}", 1).step("environment") as step:
            step.result = relative(python_with(django).parents[1])
    if options.prepare:
        return 0
    if options.fast:
        return run([replace(FAST, django=django)], arguments)
    if options.engine:
        print(f"only {options.engine}, as requested")
    if chromium() is None:
        print(
            "skipped: the browser tests, because Chromium is not installed   (apt-get install chromium-headless-shell)"
        )
    parts = WHOLE if chromium() is None else (*WHOLE, IN_A_BROWSER)
    chosen = [replace(part, django=django) for part in parts if options.engine in (None, part.engine)]
    return run(select(chosen, arguments, everything=options.all, rest=options.rest), arguments)


if __name__ == "__main__":
    sys.exit(run_main(main))
