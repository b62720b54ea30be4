"""`make demo`: installs Orbit, starts a node, runs a few tasks, kills a worker and reconciles its task."""

import platform
import sqlite3
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tools import environment
from tools.environment import PYTHON, clean_environ
from tools.node import CHECKOUT, Command, Node, bootstrap_command, debug_environ, manage
from tools.steps import LOGS, ROOT, StepFailed, Steps, emptied, relative, run_main, run_program

DATABASE_URL = "sqlite:///var/orbit.sqlite3"
CREDENTIALS = ROOT / "var" / "demo.credentials.json"
SETUP_LOG = LOGS / "setup.txt"
CREDENTIAL_SECONDS = 86_400
EXAMPLE_SECONDS_MAX = 60

EXPECTED_PRIORITY = [
    "submitted_priorities=0,9,4 executed_priorities=9,4,0",
    "completed=3 attempts_per_task=1 worker_drained=true",
]


def set_up(steps: Steps, environ: dict[str, str], command: Command = CHECKOUT) -> None:
    """Two steps: the database, and a credential for it."""
    orbit = partial(manage, environ, command=command, log=emptied(SETUP_LOG))
    with steps.step("database") as step:
        orbit("migrate", "--verbosity", "0", cause="the database could not be migrated")
        step.result = _database_result(environ)
    with steps.step("bootstrap") as step:
        # Create a one-day credential each time, because an earlier run's file may belong to another database.
        CREDENTIALS.unlink(missing_ok=True)
        orbit(
            *bootstrap_command("demo", CREDENTIALS),
            *("--queue", "work", "--expires-in", str(CREDENTIAL_SECONDS)),
            cause="the application, queue and credential could not be created",
            next_command="rm -r var && make demo",
        )
        step.result = f"application demo, queue work, credential → {relative(CREDENTIALS)} (0600)"


def _database_result(environ: dict[str, str]) -> str:
    url = environ.get("ORBIT_DATABASE_URL", "")
    if not url.startswith("sqlite:"):
        return "migrated"
    database = url.removeprefix("sqlite:///")
    with sqlite3.connect(ROOT / database) as connection:
        (tables,) = connection.execute("SELECT count(*) FROM sqlite_master WHERE type = 'table'").fetchone()
    return f"{database:<29} {tables} tables"


def start(steps: Steps, stack: ExitStack, node: Node) -> Node:
    """Starts the node as one step. It runs until the stack is unwound."""
    with steps.step("server") as step:
        stack.enter_context(node)
        step.result = f"{node.url:<29} ready"
        step.note = f"log: {relative(node.log)}"
    return node


def run_example(name: str, url: str, credentials: Path = CREDENTIALS, python: Path = PYTHON) -> list[str]:
    """Run one example against a node and give the lines that it printed. Raises StepFailed."""
    printed = run_program(
        [python, ROOT / "examples" / f"{name}.py"],
        environ=clean_environ(ORBIT_URL=url, ORBIT_CREDENTIALS_FILE=str(credentials)),
        log=emptied(LOGS / f"example-{name}.txt"),
        cause=f"the example {name} failed",
        seconds=EXAMPLE_SECONDS_MAX,
    )
    return printed.splitlines()


def show(steps: Steps, environ: dict[str, str], command: Command = CHECKOUT, python: Path = PYTHON) -> None:
    """Four steps: a node by `command`, and three examples that `python` runs against it."""
    with ExitStack() as stack:
        node = start(steps, stack, Node(environ, command=command))
        with steps.step("priority") as step:
            lines = run_example("priority", node.url, python=python)
            if lines[-2:] != EXPECTED_PRIORITY:
                raise StepFailed("the example printed an unexpected result", log=LOGS / "example-priority.txt")
            step.result = "\n".join(EXPECTED_PRIORITY)
        with steps.step("batch") as step:
            step.result = "\n".join(run_example("batch", node.url, python=python))
        with steps.step("crash") as step:
            step.result = "\n".join(run_example("steps", node.url, python=python))


def main() -> None:
    steps = Steps(f"Orbit demo · Python {platform.python_version()} · SQLite (no server needed)", 7)
    environ = debug_environ(ORBIT_DATABASE_URL=DATABASE_URL)
    environment.ensure_step(steps, environment.RUN_GROUPS)
    set_up(steps, environ)
    show(steps, environ)
    print("     this showed:  higher priorities run first; a batch that is sent again adds no tasks;")
    print("                   a killed worker's task is UNKNOWN until it is reconciled")
    print(" Admin site:  make run   then open the login link that it prints (single use, valid for 10 minutes)")
    print(" Try it:      .venv/bin/orbit --help · API documentation at /docs/ while `make run` is running")
    print(f" Done in {steps.seconds():.1f} s. Nothing is left running; var/ can be deleted.")


if __name__ == "__main__":
    sys.exit(run_main(main))
