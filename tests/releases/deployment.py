"""A node and the programs around it, which start on a release and are then upgraded to the current code."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from packaging.version import Version

from orbit_project.config.database_urls import parse_database_url
from tests.releases.archive import HERE, RELEASES, ROOT, latest, schema_digest, unpack, version_of
from tests.support import engine
from tests.support.databases import Copy, once_in_this_run, private_database
from tests.support.ports import free_port
from tests.support.server import ServerProcess, manage, orbit_environ

SECONDS_MAX = 240.0
WITHOUT_POSTGRESQL = ("ec88f9b", "5c42f5a", "8bdc928")
WITHOUT_STEPS = "ec88f9b"
not_on_postgresql = pytest.mark.skipif(
    engine.chosen_engine() == engine.POSTGRESQL, reason="this release's server does not support PostgreSQL"
)
LATEST = latest()


def _case(release: str, *marks: pytest.MarkDecorator) -> object:
    return pytest.param(release, marks=marks if release == LATEST else (*marks, pytest.mark.old_release))


def releases_since(version: str) -> list[str]:
    return [release for release in RELEASES if Version(version_of(release)) >= Version(version)]


def cases_since(version: str) -> list[object]:
    return [_case(release) for release in releases_since(version)]


RELEASED_SERVERS = [
    _case(release, not_on_postgresql) if release in WITHOUT_POSTGRESQL else _case(release) for release in RELEASES
]


def features(release: str) -> list[str]:
    """The arguments that switch on the parts of a program that not every release can run."""
    return [] if release == WITHOUT_STEPS else ["steps"]


def checkout_of(release: str) -> Path:
    """The release's source. The tests of a run share it, so that Python compiles it once."""
    return once_in_this_run(f"release-source-{release}", lambda: unpack(release, engine.directory() / release))


class Programs:
    """Runs Python in `folder`, with the SDK of `checkout` and the modules of `programs/` on its path."""

    def __init__(self, checkout: Path, folder: Path, url: str, credentials: Path) -> None:
        self.checkout = checkout
        self.folder = folder
        self.python = Path(sys.executable)
        self.includes_server = False
        self.environ = {"PYTHONUTF8": "1", "ORBIT_URL": url, "ORBIT_CREDENTIALS_FILE": str(credentials)}

    def run(self, *arguments: str) -> str:
        done = self.attempt(*arguments)
        assert done.returncode == 0, f"{' '.join(arguments)}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def attempt(self, *arguments: str, **environ: str) -> subprocess.CompletedProcess[str]:
        command, env = [self.python, *arguments], self._environ() | environ
        return subprocess.run(command, env=env, cwd=self.folder, capture_output=True, text=True, timeout=SECONDS_MAX)

    @contextlib.contextmanager
    def running(self, *arguments: str, **environ: str) -> Iterator[subprocess.Popen[bytes]]:
        """A service that gets SIGTERM at the end. Its output goes to the test's."""
        command = [self.python, "-u", *arguments]
        environ = self._environ() | environ
        with subprocess.Popen(command, env=environ, cwd=self.folder, start_new_session=True) as process:
            try:
                yield process
            finally:
                process.terminate()
                try:
                    process.wait(60)
                except subprocess.TimeoutExpired:
                    os.killpg(process.pid, signal.SIGKILL)
                    raise

    def _environ(self) -> dict[str, str]:
        folders = [self.checkout / "sdk", HERE / "programs", *([self.checkout] if self.includes_server else [])]
        return {**self.environ, "PYTHONPATH": os.pathsep.join(map(str, folders))}


def database_setting(url: str) -> str:
    """A Django project's entry in DATABASES, as JSON."""
    place = parse_database_url(url)
    login = {"HOST": place.host, "PORT": place.port, "USER": place.user, "PASSWORD": place.password}
    defaults: dict[str, dict[str, object]] = {"sqlite": {"timeout": 30}, "mysql": {"charset": "utf8mb4"}}
    options = {**defaults.get(place.engine, {}), **place.option}
    engine = "sqlite3" if place.engine == "sqlite" else place.engine
    return json.dumps({"ENGINE": f"django.db.backends.{engine}", "NAME": place.name, "OPTIONS": options, **login})


def project_with_server(name: str, checkout: Path, database_url: str, folder: Path) -> Programs:
    programs = Programs(checkout, folder, url="", credentials=folder / "unused")
    programs.includes_server = True
    programs.environ |= {
        "DJANGO_SETTINGS_MODULE": f"{name}.settings",
        "BANK_DATABASE": database_setting(database_url),
        "BANK_BIND": f"127.0.0.1:{free_port()}",
    }
    return programs


class Deployment:
    def __init__(self, release: str, folder: Path, database_url: str) -> None:
        self.release = release
        self.database_url = database_url
        self.credentials = folder / "credentials.json"
        self.node = ServerProcess(database_url)
        self.node.checkout = checkout_of(release)
        self.programs = Programs(self.node.checkout, folder, self.node.url, self.credentials)

    def install(self) -> None:
        install_server(self.release, self.database_url, self.credentials)
        self.node.start()

    def upgrade(self) -> None:
        """Migrate, restart the node on the same port, and run later programs with the current SDK."""
        self.node.stop()
        manage(self.database_url, "migrate")
        self.node.checkout = self.programs.checkout = ROOT
        self.node.start()


def install_server(release: str, database_url: str, credentials: Path) -> None:
    """Creates the release's tables and a tenant, and writes the tenant's credentials."""
    tenant = ("--application", "tests", "--namespace", "aged", "--environment", "test")
    access = ("--queue", "work", "--worker-access", "--output", str(credentials))
    _create_tables(release, checkout_of(release), database_url)
    _manage_release(checkout_of(release), database_url, "orbit_bootstrap", *tenant, *access)


def _manage_release(checkout: Path, database_url: str, *arguments: str) -> None:
    subprocess.run([sys.executable, "manage.py", *arguments], cwd=checkout, env=orbit_environ(database_url), check=True)


def _create_tables(release: str, checkout: Path, database_url: str) -> None:
    """Runs the release's `migrate`. It is slow, so later tests with the same schema copy its result."""
    has_migrated = False

    def migrate() -> Copy:
        nonlocal has_migrated
        _manage_release(checkout, database_url, "migrate", "--verbosity", "0")
        has_migrated = True
        return Copy.of(database_url)

    tables = once_in_this_run(f"release-schema-{schema_digest(release)}", migrate)
    if not has_migrated:
        tables.fill(database_url)


@contextlib.contextmanager
def deployed(release: str, folder: Path) -> Iterator[Deployment]:
    with private_database("release") as url:
        deployment = Deployment(release, folder, url)
        try:
            deployment.install()
            yield deployment
        finally:
            deployment.node.stop()
