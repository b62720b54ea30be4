"""Installs Orbit as a user gets it today: from wheels, with unpinned libraries.

The tests run beside the installation, in a copy of the checkout that has none of the packages' source.
"""

import atexit
import shutil
import sys
import tempfile
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

from tools.steps import LOGS, ROOT, emptied, run_program

PACKAGE_FILES = (
    *("orbit_project", "tasks_app", "workers_app", "lifecycle_app", "templates", "locale", "sdk"),
    *("pyproject.toml", "setup.py", "README.md", "LICENSE"),
)
TEST_FILES = ("tests", "tools", "docs", "examples", "manage.py", "pyproject.toml", "README.md")
GENERATED = shutil.ignore_patterns(".*", "__pycache__", "build", "*.egg-info", "*.sqlite3*", "node_modules")


@dataclass(frozen=True)
class Installation:
    """A Python that has Orbit, and the folder in which it runs pytest."""

    python: Path
    folder: Path = ROOT


@cache
def install() -> Installation:
    """The installation lasts until this process exits. Raises StepFailed."""
    top = Path(tempfile.mkdtemp(prefix="orbit-wheels-")).resolve()
    atexit.register(shutil.rmtree, top, ignore_errors=True)
    source, folder = copy_of(PACKAGE_FILES, top / "source"), copy_of(TEST_FILES, top / "run")
    python = top / "venv" / "bin" / "python"
    pip = (str(python), "-m", "pip", "--no-input")
    log = emptied(LOGS / "install-wheels.txt")
    run = partial(run_program, log=log, folder=folder, next_command="make test-django ARGS=--only=wheels")

    run([sys.executable, "-m", "venv", top / "venv"])
    run([*pip, "wheel", "--no-deps", "--wheel-dir=dist", source, source / "sdk"])
    [server], [sdk] = folder.glob("dist/orbit_server-*"), folder.glob("dist/orbit_sdk-*")
    run([*pip, "install", "--no-compile", f"{server}[dev,browser,mysql]"])
    # The tests' own packages must not hold a library back: django-celery-beat, for one, limits Django's version.
    run([*pip, "install", "--no-compile", "--upgrade", "--upgrade-strategy=eager", server, f"{sdk}[cli,celery]"])
    return Installation(python, folder)


def copy_of(names: tuple[str, ...], target: Path) -> Path:
    """Copy these files and folders of the checkout into the new folder `target`, and return it."""
    target.mkdir()
    for name in names:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, target / name, symlinks=True, ignore=GENERATED)
        else:
            shutil.copy(ROOT / name, target)
    return target
