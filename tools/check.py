"""Runs `make check`: the manual's links, lint, types, import rules, migrations and published schemas."""

import sys
from dataclasses import dataclass, field

from tools.environment import PYTHON, VENV, clean_environ, ensure_step
from tools.node import CHECKOUT, Command
from tools.steps import LOGS, ROOT, StepFailed, Steps, emptied, explain, run_main, run_program
from tools.suite.preparation import prepare


@dataclass(frozen=True)
class Check:
    """A command that must succeed, and the fix to suggest if it fails."""

    name: str
    command: Command
    next_command: str
    environ: dict[str, str] = field(default_factory=dict)
    folder: str = "."


RUFF, MYPY, LINT_IMPORTS = (VENV / "bin" / name for name in ("ruff", "mypy", "lint-imports"))
SCHEMAS = (PYTHON, "-m", "tools.schemas")
DEBUG = {"ORBIT_DEBUG": "1", "ORBIT_DATABASE_URL": "sqlite:///var/check.sqlite3"}
# Use production settings, because Django's deployment checks apply to those.
DEPLOYED = {
    "ORBIT_SECRET_KEY": "check-only-7f3aQm2LwXy9TzB4cVn8RkPd5sGh1jUe6oIa0fEMxHq",
    "ORBIT_DATABASE_URL": "sqlite:///var/check.sqlite3",
}

CHECKS = (
    Check("links", (PYTHON, "-m", "tools.manual.check"), "fix the links, and list new pages in docs/README.md"),
    Check("lint", (RUFF, "check", "."), "make format, then fix the remaining errors by hand"),
    Check("layout", (RUFF, "format", "--check", "."), "make format"),
    Check("layers", (LINT_IMPORTS,), "fix the import, or change the contract in .importlinter and say why"),
    Check("engines", (PYTHON, "-m", "tools.engine_branches"), "see docs/internals/decisions/transactions.md"),
    Check("types", (MYPY,), "fix the type errors in the log"),
    Check("types of sdk", (MYPY, "-p", "orbit_sdk"), "fix the type errors in the log", folder="sdk"),
    Check("typed tasks", (PYTHON, "-m", "tools.typed_programs"), "fix the SDK's types or tests/typed_programs"),
    Check(
        "django",
        (*CHECKOUT, "check", "--deploy", "--fail-level", "ERROR"),
        "fix the errors that Django reports",
        DEPLOYED,
    ),
    Check(
        "migrations",
        (*CHECKOUT, "makemigrations", "--check", "--dry-run"),
        ".venv/bin/python manage.py makemigrations, and give the migration a descriptive name",
        DEBUG,
    ),
    Check("schemas", SCHEMAS, "make schemas, then review the diff: it changes the public API", DEBUG),
)


def main() -> int:
    """Runs every check, even after one has failed, and returns the exit status."""
    prepare()
    steps = Steps("Orbit checks", len(CHECKS) + 1)
    ensure_step(steps, ["pyright"])
    failures = []
    for check in CHECKS:
        try:
            with steps.step(check.name) as step:
                run_program(
                    check.command,
                    environ=clean_environ(**check.environ),
                    folder=ROOT / check.folder,
                    log=emptied(LOGS / f"check-{check.name}.txt"),
                    next_command=check.next_command,
                )
                step.result = "ok"
        except StepFailed as one:
            failures.append(one)
    for found in failures:
        explain(found)
    if not failures:
        print(f" All checks passed in {steps.seconds():.0f} s.")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(run_main(main))
