"""Virtual environments with other versions of Django than `.venv` has. Standard library only.

Each file in requirements/projects describes the environment of a Django project. These do not contain the SDK: a test
puts the one that it wants on PYTHONPATH. Each file in requirements/django describes an environment for the server and
its tests.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tools.environment import BROWSER_GROUP, SDK, TEST_GROUPS

ROOT = Path(__file__).resolve().parents[2]
REQUIREMENTS = ROOT / "requirements" / "projects"
FOLDER = ROOT / "var" / "projects"
SERVER_REQUIREMENTS = ROOT / "requirements" / "django"
DJANGO_6_PYTHON, SDK_PYTHON, NEWEST_PYTHON = "3.12", "3.14", "3.15"
OLDEST_MYSQL, NEWEST_MYSQL = "8.0.19", "9.6.0"
_INSTALL = ("-m", "pip", "install", "--no-input", "--disable-pip-version-check", "--no-deps", "--no-compile")
_IS_SUITABLE = "import ensurepip, sqlite3, ssl, sys; sys.exit(sys.version_info < ({}, {}))"


class EnvironmentUnavailable(Exception):
    """An environment could not be built."""


def build_all() -> None:
    """Build the environments of the projects and of the server. Raises EnvironmentUnavailable."""
    for path in sorted(REQUIREMENTS.glob("*.txt")):
        if path.stem != "common":
            python_of(path.stem)
    for django in django_versions():
        server_python(django)


def django_versions() -> list[str]:
    return sorted(path.stem for path in SERVER_REQUIREMENTS.glob("*.txt"))


def python_of(name: str) -> Path:
    """Return the environment's Python, after building it if its pins have changed. Raises EnvironmentUnavailable."""
    return environment(FOLDER / name, [REQUIREMENTS / f"{name}.txt"])


def server_python(django_version: str) -> Path:
    """Return a Python that runs the server and its tests on that Django. Raises EnvironmentUnavailable.

    Its environment holds only the packages that differ, and finds the others in one that all versions share.
    """
    groups = [ROOT / "requirements" / f"{group}.txt" for group in (*TEST_GROUPS, BROWSER_GROUP)]
    shared = environment(FOLDER / "server", groups)
    folder, replacements = FOLDER / f"server-{django_version}", SERVER_REQUIREMENTS / f"{django_version}.txt"
    python = folder / "bin" / "python"
    sources = [_pins(replacements), (SDK / "pyproject.toml").read_text(), str(_site_packages(shared))]
    with _rebuilding(folder, sources) as is_outdated:
        if is_outdated:
            _run(shared, "-m", "venv", "--without-pip", folder)
            (_site_packages(python) / "shared.pth").write_text(f"{_site_packages(shared)}\n")
            _run(python, *_INSTALL, "--ignore-installed", "-r", replacements)
            _run(python, *_INSTALL, "--no-build-isolation", "-e", SDK)
    return python


def sdk_python() -> Path:
    """Return a Python of the version SDK_PYTHON that runs the SDK's tests. Raises EnvironmentUnavailable."""
    groups = [ROOT / "requirements" / f"{group}.txt" for group in TEST_GROUPS]
    python = environment(FOLDER / f"sdk-{SDK_PYTHON}", groups, base_python(SDK_PYTHON))
    _run(python, *_INSTALL, "--no-build-isolation", "-e", SDK)  # `celery worker` needs its entry point.
    return python


def environment(folder: Path, requirements: list[Path], base: Path | None = None) -> Path:
    """Return the Python of the environment in `folder`, after building it if its pins have changed.

    `base` is the Python to build it from, by default one that can run Django 6. Raises EnvironmentUnavailable.
    """
    python = folder / "bin" / "python"
    with _rebuilding(folder, [_pins(file) for file in requirements]) as is_outdated:
        if is_outdated:
            _run(base or base_python(DJANGO_6_PYTHON), "-m", "venv", folder)
            _run(python, *_INSTALL, *(f"--requirement={file}" for file in requirements))
    return python


@contextmanager
def _rebuilding(folder: Path, sources: list[str]) -> Iterator[bool]:
    """Yield whether the environment must be built. If so, it is removed first, and marked as current afterwards."""
    stamp = folder / "pins.sha256"
    fingerprint = hashlib.sha256("\n".join(sources).encode()).hexdigest()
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


def base_python(version: str) -> Path:
    """Return a Python of that version or a newer one. If none is installed, get one from conda-forge."""
    prefix = FOLDER / f"python-{version}"
    probe = _IS_SUITABLE.format(*version.split("."))
    with _locked(prefix):
        for candidate in (*_installed_pythons(), *prefix.glob("bin/python")):
            if subprocess.run([candidate, "-c", probe], capture_output=True, check=False).returncode == 0:
                return candidate
        _install_from_conda_forge(prefix, f"python={version}")
    return prefix / "bin" / "python"


def mysql_program(version: str) -> Path:
    """Return the server program of that version of MySQL, from conda-forge. Debian has only MariaDB."""
    prefix = FOLDER / f"mysql-{version}"
    program = prefix / "bin" / "mysqld"
    with _locked(prefix):
        if not program.exists():
            _install_from_conda_forge(prefix, f"mysql-server={version}")
    return program


def _install_from_conda_forge(prefix: Path, package: str) -> None:
    if shutil.which("micromamba") is None:
        raise EnvironmentUnavailable(f"The tests need {package}, which they install with micromamba. Install that.")
    _run("micromamba", "create", "--yes", "--prefix", prefix, "--channel", "conda-forge", package)


def _installed_pythons() -> Iterator[Path]:
    on_path = (shutil.which(name) for name in ("python3.12", "python3.13", "python3.14", "python3.15", "python3"))
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    yield Path(sys.executable)
    yield from (Path(found) for found in on_path if found is not None)
    yield from sorted(pyenv.glob("versions/3.*/bin/python"))


def _run(*command: str | Path) -> None:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise EnvironmentUnavailable(f"{' '.join(map(str, command))} failed:\n{done.stdout}{done.stderr}")
