"""Everything that measurements run against: environments, servers, databases and projects."""

import hashlib
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.compare import servers
from bench.compare.databases import Database, MariaDB, PostgreSQL, SQLite
from bench.compare.deployment import SLOTS, Deployment
from bench.compare.systems import ORBIT_APP, PROGRAMS, Setup, System
from bench.compare.workloads import Workload
from tests.support.project_environments import environment
from tools.environment import clean_environ
from tools.steps import ROOT

REQUIREMENTS = ROOT / "requirements" / "compare"


def python_of(name: str, directory: Path) -> Path:
    """Return the Python of an environment in requirements/compare. Raises EnvironmentUnavailable."""
    return environment(directory / "environments" / f"compare-{name}", [REQUIREMENTS / f"{name}.txt"])


class Testbed(ExitStack):
    """Starts each part when it is first needed, and stops all of them with the `with` block."""

    def __init__(self, checkout: Path, directory: Path, output: Path, mysqld: Path | None = None) -> None:
        super().__init__()
        self.checkout, self.directory, self.output = checkout, directory, output
        self.records = output / "starts.bin"
        self.servers: dict[str, servers.Server] = {}
        self._mysqld = mysqld
        self._deployments: dict[tuple[str, str], Deployment] = {}

    def prepare(self, system: System, workload: Workload) -> None:
        """Build the workload's environment, and start the servers that the system needs."""
        python_of(workload.environment, self.directory)
        for server in workload.servers_of(system):
            if server not in self.servers:
                self.servers[server] = self.enter_context(self._server(server))

    def deployment(self, system: System, workload: Workload) -> Deployment:
        """Return the system's project on the workload's engine. The variants of Orbit Django share one."""
        key = (system.setup.app, workload.engine)
        if key not in self._deployments:
            self._deployments[key] = self._deploy(system.setup, workload.engine)
        return self._deployments[key]

    def _deploy(self, setup: Setup, engine: str) -> Deployment:
        package, sources = setup.app.partition(".")[0], [REQUIREMENTS / "project.txt"]
        if setup.is_orbit:
            sources += [*self.checkout.glob("*/migrations/*.py"), *self._sdk_migrations(setup.app)]
        name, port = f"{package}_{_digest(sources)}", self.servers[engine].port
        database = self._open_database(engine, name)
        self.callback(database.close)
        environ = clean_environ(
            # The programs are found in the working directory, which Orbit's node ignores.
            PYTHONPATH=os.pathsep.join([str(self.checkout / "sdk"), str(self.checkout)]),
            PYTHONDONTWRITEBYTECODE="",
            DJANGO_SETTINGS_MODULE=f"{PROGRAMS}.project.settings",
            COMPARE_APP=setup.app,
            COMPARE_DATABASE=database.name,
            COMPARE_DUE_TIMES=str(self.output / "due.bin"),
            COMPARE_ENGINE=engine,
            COMPARE_MODULE=f"{PROGRAMS}.{setup.module}",
            COMPARE_PORT=str(port),
            COMPARE_RECORDS=str(self.records),
            COMPARE_SLOTS=str(SLOTS),
        )
        if setup.uses_redis:
            redis = f"redis://127.0.0.1:{self.servers['redis'].port}"
            environ |= {"COMPARE_BROKER": f"{redis}/0", "COMPARE_RESULT_BACKEND": f"{redis}/1"}
        python = python_of("project", self.directory)
        deployment = Deployment(setup, database, python, environ, self.output / f"{package}-{engine}.log")
        self.callback(deployment.stop_producers)
        if isinstance(database, MariaDB):
            self._create_once(name, deployment.migrate, engine)
        else:
            deployment.migrate()
        return deployment

    def _open_database(self, engine: str, name: str) -> Database:
        if engine == "sqlite":
            return SQLite(Path(self.enter_context(tempfile.TemporaryDirectory(dir=self.directory))))
        port = self.servers[engine].port
        return PostgreSQL(port, name) if engine == "postgres" else MariaDB(port, name)

    @contextmanager
    def _server(self, name: str) -> Iterator[servers.Server]:
        if name == "mariadb":
            with servers.mariadb(self.directory / "mariadb") as server:
                yield server
        elif name == "mysql":
            with servers.mysql(self._mysqld, self.directory / "mysql", self.output / "mysql.log") as server:
                yield server
        elif name == "sqlite":
            yield servers.SQLITE
        elif name == "redis":
            with servers.redis(self.directory, self.output / "redis.log") as server:
                yield server
        else:
            with servers.postgres() as server:
                yield server

    def _create_once(self, database: str, migrate: Callable[[], object], engine: str) -> None:
        marker = self.directory / engine / f"{database}.migrated"
        if not marker.exists():
            statements = (f"DROP DATABASE IF EXISTS {database}", f"CREATE DATABASE {database} CHARACTER SET utf8mb4")
            servers.query(self.servers[engine].port, *statements)
            migrate()
            marker.touch()

    def _sdk_migrations(self, app: str) -> list[Path]:
        folders = {self.checkout.joinpath("sdk", *name.split("."), "migrations") for name in (ORBIT_APP, app)}
        return [file for folder in folders for file in folder.glob("*.py")]


def _digest(files: Iterable[Path]) -> str:
    return hashlib.sha256(b"".join(file.read_bytes() for file in sorted(files))).hexdigest()[:8]
