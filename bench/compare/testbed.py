"""Everything that measurements run against: environments, servers, databases, clients and Orbit's node."""

import hashlib
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from pathlib import Path

from bench.compare import servers
from bench.compare.databases import Database, MariaDB, PostgreSQL, SQLite
from bench.compare.deployment import SLOTS, Deployment
from bench.compare.processes import Program, running
from bench.compare.systems import CELERY_APP, ORBIT_APP, ORBIT_TASK_TABLES, PROGRAMS, Setup, System
from bench.compare.warming import start_children
from bench.compare.workloads import Workload
from tests.support.project_environments import environment
from tools.environment import clean_environ
from tools.node import Node, bootstrap_command, free_port, manage
from tools.steps import ROOT

REQUIREMENTS = ROOT / "requirements" / "compare"


def python_of(name: str, directory: Path) -> Path:
    """Return the Python of an environment in requirements/compare. Raises EnvironmentUnavailable."""
    base = Path(sys.executable) if name in ("django5", "large", "temporal") else None
    return environment(directory / "environments" / f"compare-{name}", [REQUIREMENTS / f"{name}.txt"], base)


class Testbed(ExitStack):
    """Starts each part when it is first needed, and stops all of them with the `with` block."""

    def __init__(self, checkout: Path, directory: Path, output: Path, mysqld: Path | None = None) -> None:
        super().__init__()
        self.checkout, self.directory, self.output = checkout, directory, output
        self.records = output / "starts.bin"
        self.servers: dict[str, servers.Server] = {}
        self.node: Node | None = None
        self.delay_ms: float | None = None
        self._mysqld = mysqld
        self._clients: dict[str, Program] = {}
        self._deployments: dict[tuple[str, str], Deployment] = {}
        self._node_port = free_port()
        self._node_database_port: int | None = None
        self._node_stack = ExitStack()
        self._orbit_database = "orbit_" + _digest(checkout.glob("*/migrations/*.py"))
        self._credentials = directory / "mariadb" / f"{self._orbit_database}.json"

    def prepare(self, system: System, workload: Workload) -> None:
        """Build the system's environment, start its server and its client, and create its tables."""
        python = python_of(workload.environment_of(system), self.directory)
        for server in workload.servers_of(system):
            if server not in self.servers:
                self.servers[server] = self.enter_context(self._server(server))
        if workload.engine is None and system.name not in self._clients:
            self._start_client(system, python)

    def deployment(self, system: System, workload: Workload) -> Deployment:
        """Return the system's project on the workload's engine. The variants of Orbit Django share one."""
        assert system.setup is not None and workload.engine is not None
        key = (system.setup.app, workload.engine)
        if key not in self._deployments:
            self._deployments[key] = self._deploy(system.setup, workload.engine)
        return self._deployments[key]

    def stop_node(self) -> None:
        self._switch_node(None)

    def reset(self, system: System, workload: Workload) -> Program:
        """Remove all tasks, and return the system's client. The node runs only while Orbit is measured."""
        client = self._clients[system.name]
        self.records.write_bytes(b"")
        if system.is_orbit:
            self.query_orbit(
                *(f"TRUNCATE {table}" for (table,) in self.query_orbit("SHOW TABLES") if table in ORBIT_TASK_TABLES),
                "UPDATE orbit_queue SET unfinished = 0, running = 0",
                "UPDATE orbit_application SET unfinished = 0, running = 0",
            )
        self._switch_node(self._port(system, workload) if system.is_orbit else None)
        if system.module != "with_orbit":
            client.call("clear")
        return client

    @contextmanager
    def worker(self, system: System, workload: Workload) -> Iterator[Program]:
        """Run a worker. Those of other systems are killed: some take seconds to stop, and their tables are emptied."""
        python = python_of(system.environment, self.directory)
        command = [str(python), *system.worker.format(slots=workload.slots).split()]
        environ = self._environ(system, self._port(system, workload), workload.slots, workload.task_ms)
        stop_signal = signal.SIGTERM if system.is_orbit else signal.SIGKILL
        with running(command, self.output / f"{system.name}.log", environ, stop_signal=stop_signal) as worker:
            if system.django_app == CELERY_APP:
                start_children(worker, self._clients[system.name], workload.slots)
            yield worker

    def open_results(self, system: System) -> Database:
        """Connect to the database that holds the system's results in the workloads without an engine."""
        port = self.servers[system.server].port
        if system.server == "postgres":
            return PostgreSQL(port, "postgres")
        return MariaDB(port, self._orbit_database if system.is_orbit else self._project_database(system))

    def query_orbit(self, *statements: str) -> list[tuple[object, ...]]:
        return servers.query(self.servers["mariadb"].port, f"USE {self._orbit_database}", *statements)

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
            COMPARE_RETRY="",
            COMPARE_SLOTS=str(SLOTS),
        )
        if setup.succeeded is None:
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

    def _start_client(self, system: System, python: Path) -> None:
        if system.is_orbit:
            self._create_once(self._orbit_database, self._migrate_orbit)
        command = [str(python), "-m", f"{PROGRAMS}.client", f"{PROGRAMS}.{system.module}"]
        environ = self._environ(system, self.servers[system.server].port)
        client = self.enter_context(running(command, self.output / f"{system.name}.log", environ, piped=True))
        self._clients[system.name] = client
        if system.django_app:
            self._create_once(self._project_database(system), lambda: client.call("migrate"))
        elif system.server == "postgres":
            client.call("migrate")

    @contextmanager
    def _server(self, name: str) -> Iterator[servers.Server]:
        if name == "mariadb":
            with servers.mariadb(self.directory / "mariadb") as server, self._node_stack:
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

    def _port(self, system: System, workload: Workload) -> int:
        return self._delayed_port if workload.delayed else self.servers[system.server].port

    @cached_property
    def _delayed_port(self) -> int:
        direct = self.servers["mariadb"].port
        delayed, _ = self.enter_context(servers.delay_proxy(direct, self.output / "proxy.log"))
        self.callback(self._node_stack.close)  # A node that uses the proxy must stop before it.
        self.delay_ms = servers.round_trip_ms(delayed) - servers.round_trip_ms(direct)
        return delayed

    def _switch_node(self, database_port: int | None) -> None:
        """Run a node that connects to this port, or none."""
        if database_port == self._node_database_port:
            return
        self.node, self._node_database_port = None, None
        self._node_stack.close()
        if database_port is not None:
            node = Node(
                self._node_environ(database_port),
                log_name="compare-node.txt",
                port=self._node_port,
                command=(sys.executable, "manage.py"),
                folder=self.checkout,
            )
            self.node, self._node_database_port = self._node_stack.enter_context(node), database_port

    def _create_once(self, database: str, migrate: Callable[[], object], engine: str = "mariadb") -> None:
        marker = self.directory / engine / f"{database}.migrated"
        if not marker.exists():
            statements = (f"DROP DATABASE IF EXISTS {database}", f"CREATE DATABASE {database} CHARACTER SET utf8mb4")
            servers.query(self.servers[engine].port, *statements)
            migrate()
            marker.touch()

    def _migrate_orbit(self) -> None:
        self._credentials.unlink(missing_ok=True)
        environ = self._node_environ(self.servers["mariadb"].port)
        for arguments in (("migrate",), (*bootstrap_command("compare", self._credentials), "--queue=default")):
            log = self.output / "manage.log"
            manage(environ, *arguments, log=log, command=(sys.executable, "manage.py"), folder=self.checkout)

    def _project_database(self, system: System) -> str:
        """The name changes with the migrations, so that checkouts with different tables can share a server."""
        if system.is_orbit:
            migrations = self._sdk_migrations(system.django_app)
            return f"{self._orbit_database}_project_{_digest(migrations)}"
        return f"{system.django_app}_{_digest([REQUIREMENTS / f'{system.environment}.txt'])}"

    def _sdk_migrations(self, app: str) -> list[Path]:
        folders = {self.checkout.joinpath("sdk", *name.split("."), "migrations") for name in (ORBIT_APP, app)}
        return [file for folder in folders for file in folder.glob("*.py")]

    def _node_environ(self, database_port: int) -> dict[str, str]:
        return {
            "ORBIT_DATABASE_URL": f"mysql://orbit@127.0.0.1:{database_port}/{self._orbit_database}",
            "ORBIT_SECRET_KEY": "a-long-key-that-only-benchmarks-ever-use",
            "ORBIT_LOG_LEVEL": "WARNING",
            "PYTHONPATH": str(self.checkout / "sdk"),
            "PYTHONDONTWRITEBYTECODE": "",
        }

    def _environ(self, system: System, port: int, slots: int = 10, task_ms: int = 0) -> dict[str, str]:
        environ = clean_environ(
            PYTHONPATH=os.pathsep.join([str(self.checkout / "sdk"), str(ROOT)]),
            PYTHONDONTWRITEBYTECODE="",
            COMPARE_PORT=str(port),
            COMPARE_RECORDS=str(self.records),
            COMPARE_RETRY="1" if system.retry else "",
            COMPARE_SLOTS=str(slots),
            COMPARE_TASK_MS=str(task_ms),
        )
        environ.pop("DJANGO_SETTINGS_MODULE", None)
        if system.django_app:
            environ["DJANGO_SETTINGS_MODULE"] = f"{PROGRAMS}.project.settings"
            environ["COMPARE_APP"] = system.django_app
            environ["COMPARE_DATABASE"] = self._project_database(system)
        if system.is_orbit:
            environ["ORBIT_URL"] = f"http://127.0.0.1:{self._node_port}"
            environ["ORBIT_CREDENTIALS_FILE"] = str(self._credentials)
        return environ


def _digest(files: Iterable[Path]) -> str:
    return hashlib.sha256(b"".join(file.read_bytes() for file in sorted(files))).hexdigest()[:8]
