"""Virtual environments with other versions of Django than `.venv` has. Standard library only.

Each file in requirements/projects describes the environment of a Django project. These do not contain the SDK: a test
puts the one that it wants on PYTHONPATH. Each file in requirements/django describes an environment for the server and
its tests.
"""

import fcntl
import hashlib
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tools.environment import PYTHON, SDK

ROOT = Path(__file__).resolve().parents[2]
REQUIREMENTS = ROOT / "requirements" / "projects"
FOLDER = ROOT / "var" / "projects"
SERVER_REQUIREMENTS = ROOT / "requirements" / "django"
OLDEST_DJANGO, PINNED_DJANGO = DJANGO_VERSIONS = ("6.0", "6.1")
OLDEST_MYSQL, NEWEST_MYSQL = "8.0.19", "9.6.0"
_INSTALL = ("-m", "pip", "install", "--no-input", "--disable-pip-version-check", "--no-deps", "--no-compile")


class EnvironmentUnavailable(Exception):
    """An environment could not be built."""


def build_all() -> None:
    """Build the environments of the projects and of the server. Raises EnvironmentUnavailable."""
    for path in sorted(REQUIREMENTS.glob("*.txt")):
        if path.stem != "common":
            python_of(path.stem)
    for django in DJANGO_VERSIONS:
        server_python(django)


def python_of(name: str) -> Path:
    """Return the environment's Python, after building it if its pins have changed. Raises EnvironmentUnavailable."""
    return environment(FOLDER / name, [REQUIREMENTS / f"{name}.txt"])


def server_python(django_version: str) -> Path:
    """Return a Python that runs the server and its tests on that Django. Raises EnvironmentUnavailable.

    Its environment holds only the packages that differ, and finds the others in `.venv`.
    """
    if django_version == PINNED_DJANGO:
        return PYTHON
    folder, replacements = FOLDER / f"server-{django_version}", SERVER_REQUIREMENTS / f"{django_version}.txt"
    python = folder / "bin" / "python"
    sources = [_pins(replacements), (SDK / "pyproject.toml").read_text(), str(_site_packages(PYTHON))]
    with _rebuilding(folder, sources) as is_outdated:
        if is_outdated:
            _run(PYTHON, "-m", "venv", "--without-pip", folder)
            (_site_packages(python) / "shared.pth").write_text(f"{_site_packages(PYTHON)}\n")
            _run(python, *_INSTALL, "--ignore-installed", "-r", replacements)
            _run(python, *_INSTALL, "--no-build-isolation", "-e", SDK)
    return python


def environment(folder: Path, requirements: list[Path]) -> Path:
    """Return the Python of the environment in `folder`, after building it if its pins have changed.

    Raises EnvironmentUnavailable.
    """
    python = folder / "bin" / "python"
    with _rebuilding(folder, [_pins(file) for file in requirements]) as is_outdated:
        if is_outdated:
            _run(sys.executable, "-m", "venv", folder)
            _run(python, *_INSTALL, *(f"--requirement={file}" for file in requirements))
    return python


@contextmanager
def _rebuilding(folder: Path, sources: list[str]) -> Iterator[bool]:
    """Yield whether the environment must be built. If so, it is removed first, and marked as current afterwards."""
    stamp = folder / "pins.sha256"
    fingerprint = hashlib.sha256("\n".join([sys.version, *sources]).encode()).hexdigest()
    with _locked(folder):
        is_current = (folder / "bin" / "python").exists() and stamp.exists() and stamp.read_text() == fingerprint
        if not is_current:
            shutil.rmtree(folder, ignore_errors=True)
        yield not is_current
        stamp.write_text(fingerprint)


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Parallel test processes may ask for the same environment at the same time."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    with (FOLDER / f"{folder.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _site_packages(python: Path) -> Path:
    [folder] = python.parents[1].glob("lib/python3*/site-packages")
    return folder


def _pins(requirements: Path) -> str:
    lines = requirements.read_text().splitlines()
    return "\n".join(_pins(requirements.parent / line[3:]) if line.startswith("-r ") else line for line in lines)


def mysql_program(version: str) -> Path:
    """Return the server program of that version of MySQL, from conda-forge. Debian has only MariaDB."""
    prefix = FOLDER / f"mysql-{version}"
    program = prefix / "bin" / "mysqld"
    with _locked(prefix):
        if not program.exists():
            _install_from_conda_forge(prefix, f"mysql-server={version}")
    return program


def mysqldump_program(version: str) -> Path:
    prefix = FOLDER / f"mysql-client-{version}"
    program = prefix / "bin" / "mysqldump"
    with _locked(prefix):
        if not program.exists():
            _install_from_conda_forge(prefix, f"mysql-client={version}")
    return program


def _install_from_conda_forge(prefix: Path, package: str) -> None:
    if shutil.which("micromamba") is None:
        raise EnvironmentUnavailable(f"The tests need {package}, which they install with micromamba. Install that.")
    _run("micromamba", "create", "--yes", "--prefix", prefix, "--channel", "conda-forge", package)


def _run(*command: str | Path) -> None:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise EnvironmentUnavailable(f"{' '.join(map(str, command))} failed:\n{done.stdout}{done.stderr}")
