"""Finds the server package where the SDK was installed from, and installs it for `manage.py orbit_install`.

Installers record that place in `direct_url.json` (PEP 610), unless it is a package index. Until Orbit is published,
`orbit-server` on an index is somebody else's code, so a requirement must include a URL.

Each installation is a complete environment in a subdirectory, because pip cannot undo a failed upgrade and a running
server still imports from the previous one. Replacing the link `current` activates it.
"""

import hashlib
import importlib.metadata
import json
import os
import shutil
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any
from urllib.parse import quote, urlsplit
from urllib.request import url2pathname

from orbit_sdk.contract.publication import is_published
from orbit_sdk.contract.version import VERSION
from orbit_sdk.contrib.django.server.installed import installer_environment, server_version
from orbit_sdk.errors import ConfigError

SERVER_WHEEL = f"orbit_server-{VERSION}-py3-none-any.whl"
SERVER_SDIST = f"orbit_server-{VERSION}.tar.gz"
_DRIVER_EXTRAS = {"mysql": "mysql", "mariadb": "mysql", "postgres": "postgresql", "postgresql": "postgresql"}

LOCK_FILE = "orbit-install.lock"  # also shows that `orbit_install` created the directory
LINKED_NAMES = ("bin", "lib", "lib64", "pyvenv.cfg")


class NoServerSource(Exception):
    """The SDK's origin does not lead to the server."""


@dataclass(frozen=True)
class ServerSource:
    """`url` has no password or token, and is empty for the package index."""

    url: str
    checkout: Path | None = None

    def requirement(self, extra: str = "") -> str:
        return f"orbit-server{extra} @ {self.url}" if self.url else f"orbit-server{extra}=={VERSION}"


def find_server_source() -> ServerSource:
    record = _sdk_metadata("direct_url.json")
    if not record:
        if is_published():
            return ServerSource(url="")
        raise NoServerSource("the installer did not record where the SDK came from (pip --find-links does not)")
    try:
        return _source_for(json.loads(record))
    except ValueError, KeyError, TypeError, AttributeError:
        raise NoServerSource("the SDK's direct_url.json is not valid") from None


def given_server_source(location: str) -> ServerSource:
    if "://" in location:
        return _at_url(location)
    path = Path(location).resolve()
    if (path / "orbit_project").is_dir():
        return _in_checkout(path)
    for package in (path, path / SERVER_WHEEL, path / SERVER_SDIST):
        if package.is_file():
            return ServerSource(package.as_uri())
    raise NoServerSource(f"{path} is not a file, a checkout of Orbit or a directory with {SERVER_WHEEL}")


def server_extras(database: str, *others: str) -> str:
    driver = _DRIVER_EXTRAS.get(database.strip().lower().partition(":")[0])
    names = sorted({name for name in (driver, *others) if name})
    return f"[{','.join(names)}]" if names else ""


def sdk_fingerprint() -> str:
    """Return a value that changes when another build of the SDK is installed, even one with the same version."""
    metadata = _sdk_metadata("direct_url.json") + _sdk_metadata("RECORD")
    return hashlib.sha256(metadata.encode()).hexdigest()


def _sdk_metadata(name: str) -> str:
    try:
        return importlib.metadata.distribution("orbit-sdk").read_text(name) or ""
    except importlib.metadata.PackageNotFoundError:
        return ""


def _source_for(origin: dict[str, Any]) -> ServerSource:
    url = _without_credentials(origin["url"])
    subdirectory = origin.get("subdirectory") or ""
    if urlsplit(origin["url"]).query:  # The query may be a secret, and the URL without it may name other code.
        raise NoServerSource(f"the SDK was installed from {url} with a query string, which is not reused")
    if "vcs_info" in origin:
        vcs, commit = origin["vcs_info"]["vcs"], origin["vcs_info"]["commit_id"]
        return _in_same_tree(f"{vcs}+{url}@{commit}", subdirectory)
    if "archive_info" in origin and subdirectory:  # an archive of the whole repository
        return _in_same_tree(url, subdirectory)
    parts = urlsplit(url)
    if parts.scheme != "file":
        raise NoServerSource(f"the SDK was downloaded as a single file from {url}")
    path = Path(url2pathname(parts.path))
    if "dir_info" in origin:
        return _in_checkout((path / subdirectory).parent)
    return _in_folder(path.parent)


def _at_url(url: str) -> ServerSource:
    try:
        parts = urlsplit(url)
    except ValueError:
        raise NoServerSource("the URL is not valid") from None
    if not parts.scheme:
        raise NoServerSource("the URL must begin with its scheme, such as git+https://")
    if parts.query or parts.password or (parts.username and not parts.scheme.endswith("ssh")):
        raise NoServerSource("the URL must not contain credentials or a query string; use SSH or a credential helper")
    return ServerSource(url)


def _in_same_tree(url: str, sdk_directory: str) -> ServerSource:
    """In a repository or its archive, the server is in the parent of the SDK's folder."""
    if not PurePosixPath(sdk_directory).name:
        raise NoServerSource(f"{url} contains only the SDK")
    parent = PurePosixPath(sdk_directory).parent
    return ServerSource(f"{url}#subdirectory={quote(str(parent))}" if parent.name else url)


def _in_checkout(folder: Path) -> ServerSource:
    # `manage.py` does not identify a checkout: a Django project that keeps a copy of `sdk/` has one too.
    if not (folder / "orbit_project" / "command.py").is_file():
        raise NoServerSource(f"the SDK was installed from a directory in {folder}, which is not a checkout of Orbit")
    return ServerSource(folder.as_uri(), checkout=folder)


def _in_folder(folder: Path) -> ServerSource:
    for name in (SERVER_WHEEL, SERVER_SDIST):
        if (folder / name).is_file():
            return ServerSource((folder / name).as_uri())
    raise NoServerSource(f"the SDK was installed from a file in {folder}, but {SERVER_WHEEL} is not there")


def _without_credentials(url: str) -> str:
    """Remove what may be secret, because the URL appears in messages, pip's log and the process list.

    An SSH user name is kept: it is needed to connect. In other URLs the user name is often a token.
    """
    parts = urlsplit(url)
    user = f"{parts.username}@" if parts.scheme == "ssh" and parts.username else ""
    host = parts.netloc.rpartition("@")[2]
    return f"{parts.scheme}://{user}{host}{parts.path}"


def install_server(python: Path, requirement: str) -> None:
    """Make `python` run the server that `requirement` names, or after an error leave it as it is."""
    objection = objection_to_python(python)
    if objection:
        raise ConfigError(objection)
    folder = python.parents[1].resolve()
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
