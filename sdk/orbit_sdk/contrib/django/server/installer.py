"""Installs or upgrades the server in the virtual environment of `NODE["PYTHON"]`.

Each installation is a complete environment in a subdirectory, because pip cannot undo a failed upgrade and a running
server still imports from the previous one. Replacing the link `current` activates it.
"""

import os
import shutil
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from orbit_sdk.contract.version import VERSION
from orbit_sdk.contrib.django.server.environment import installer_environment
from orbit_sdk.contrib.django.server.installed import server_version
from orbit_sdk.errors import ConfigError

LOCK_FILE = "orbit-install.lock"  # also shows that `orbit_install` created the directory
LINKED_NAMES = ("bin", "lib", "lib64", "pyvenv.cfg")


def install_server(python: Path, requirement: str) -> None:
    """Make `python` run the server that `requirement` names, or after an error leave it as it is."""
    objection = objection_to_python(python)
    if objection:
        raise ConfigError(objection)
    folder = python.parents[1].resolve()  # `python` is FOLDER/bin/python.
    with _owning(folder):
        current, build = folder / "current", folder / f"build-{uuid.uuid4().hex[:8]}"
        previous = current.resolve()
        try:
            _build(build, requirement)
            _activate(build, current)
        finally:
            if current.resolve() != build:
                shutil.rmtree(build, ignore_errors=True)
        for unused in set(folder.glob("build-*")) - {build, previous}:
            shutil.rmtree(unused)


def objection_to_python(python: Path) -> str:
    if python.parent.name != "bin" or python.name not in ("python", "python3"):
        return f'NODE["PYTHON"] must end with /bin/python to be created, but it is {python}'
    folder = python.parents[1].resolve()
    if folder.is_dir() and any(folder.iterdir()) and not (folder / LOCK_FILE).exists():
        return (
            f'{folder} contains files that orbit_install did not create. Choose a new directory for NODE["PYTHON"], '
            f"or install version {VERSION} of the server there yourself"
        )
    return ""


@contextmanager
def _owning(folder: Path) -> Iterator[None]:
    import fcntl  # Windows lacks it, and imports this module too.

    folder.mkdir(parents=True, exist_ok=True)
    with (folder / LOCK_FILE).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        (folder / ".gitignore").write_text("*\n")
        yield


def _build(build: Path, requirement: str) -> None:
    python = build / "bin" / "python"
    _run([sys.executable, "-P", "-m", "venv", str(build)], "creating a virtual environment")
    _run([str(python), "-P", "-m", "pip", "install", "--no-input", requirement], "installing the server")
    version = server_version(python)
    if version != VERSION:
        raise ConfigError(f"the source has version {version} of the server, but the SDK has {VERSION}; nothing changed")


def _activate(build: Path, current: Path) -> None:
    # The links are relative, because some platforms build a project in one directory and run it in another.
    for name in LINKED_NAMES:
        if (build / name).exists() and not current.with_name(name).is_symlink():
            current.with_name(name).symlink_to(Path(current.name, name))
    # A link cannot be changed atomically, so a new one is created elsewhere and renamed over the old one.
    draft = build / current.name
    draft.symlink_to(build.name)
    draft.replace(current)


def _run(command: list[str], action: str) -> None:
    with subprocess.Popen(command, env=installer_environment(), start_new_session=True) as process:  # noqa: S603
        try:
            process.wait()
        except BaseException:  # After Ctrl-C, the command's children would write to a build that is being removed.
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            raise
    if process.returncode:
        raise ConfigError(f"{action} failed with the error above; nothing changed")
