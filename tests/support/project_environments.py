"""Virtual environments for the Django projects of `make test-django`, one for each file in requirements/projects.

They do not contain the SDK: a test puts the one that it wants on PYTHONPATH. Standard library only.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
REQUIREMENTS = ROOT / "requirements" / "projects"
FOLDER = ROOT / "var" / "projects"
_CONDA_PYTHON = FOLDER / "python"
_IS_SUITABLE = "import ensurepip, sqlite3, ssl, sys; sys.exit(sys.version_info < (3, 12))"


class EnvironmentUnavailable(Exception):
    """An environment could not be built."""


def names() -> list[str]:
    return sorted(path.stem for path in REQUIREMENTS.glob("*.txt") if path.stem != "common")


def python_of(name: str) -> Path:
    """Return the environment's Python, after building it if its pins have changed. Raises EnvironmentUnavailable."""
    folder = FOLDER / name
    python, stamp = folder / "bin" / "python", folder / "pins.sha256"
    requirements = REQUIREMENTS / f"{name}.txt"
    fingerprint = hashlib.sha256(_pins(requirements).encode()).hexdigest()
    FOLDER.mkdir(parents=True, exist_ok=True)
    with (FOLDER / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Parallel test processes may ask at the same time.
        if not (python.exists() and stamp.exists() and stamp.read_text() == fingerprint):
            shutil.rmtree(folder, ignore_errors=True)
            _run(_base_python(), "-m", "venv", folder)
            _run(python, "-m", "pip", "install", "--no-input", "--no-deps", "--no-compile", "-r", requirements)
            stamp.write_text(fingerprint)
    return python


def _pins(requirements: Path) -> str:
    lines = requirements.read_text().splitlines()
    return "\n".join(_pins(requirements.parent / line[3:]) if line.startswith("-r ") else line for line in lines)


def _base_python() -> Path:
    """Return a Python that can run Django 6. If none is installed, get one from conda-forge."""
    for candidate in _installed_pythons():
        if subprocess.run([candidate, "-c", _IS_SUITABLE], capture_output=True, check=False).returncode == 0:
            return candidate
    if shutil.which("micromamba") is None:
        raise EnvironmentUnavailable("Django 6 needs Python 3.12 or newer. Install it on PATH, or install micromamba.")
    _run("micromamba", "create", "--yes", "--prefix", _CONDA_PYTHON, "--channel", "conda-forge", "python=3.12")
    return _CONDA_PYTHON / "bin" / "python"


def _installed_pythons() -> Iterator[Path]:
    on_path = (shutil.which(name) for name in ("python3.12", "python3.13", "python3.14", "python3"))
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    yield Path(sys.executable)
    yield from (Path(found) for found in on_path if found is not None)
    yield from sorted(pyenv.glob("versions/3.*/bin/python"))
    yield from _CONDA_PYTHON.glob("bin/python")


def _run(*command: str | Path) -> None:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise EnvironmentUnavailable(f"{' '.join(map(str, command))} failed:\n{done.stdout}{done.stderr}")
