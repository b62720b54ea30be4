"""Private MariaDB, MySQL, Redis and PostgreSQL servers on the loopback interface, with their data on disk."""

import os
import pwd
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import MySQLdb
import psycopg

from bench.compare.processes import Program, running
from bench.compare.records import MeasurementFailed
from tests.support import postgres as postgres_support
from tests.support.mariadb import find_program, start_private_mariadb
from tests.support.ports import free_port

PASSWORD_USER, PASSWORD = "project", "only-for-benchmarks"  # PostgreSQL trusts every other user.


class ServerUnavailable(Exception):
    """The server is not installed."""


@dataclass(frozen=True)
class Server:
    port: int
    pid: int
    version: str


SQLITE = Server(port=0, pid=0, version="")  # It runs inside the measured programs.


@contextmanager
def mariadb(data: Path) -> Iterator[Server]:
    """The data is kept, so that the next run does not have to migrate again."""
    with start_private_mariadb(data, "1G", options=("--innodb-log-file-size=1G",)) as server:
        yield Server(server.port, server.process.pid, server.version)


@contextmanager
def mysql(program: Path | None, home: Path, log: Path) -> Iterator[Server]:
    """Like MariaDB, it keeps its data and has no binary log. It offers no TLS, so that the proxy can see commits."""
    if program is None:
        raise ServerUnavailable("name MySQL's server with --mysqld")
    command = [str(program), "--no-defaults", f"--datadir={home / 'data'}", f"--user={pwd.getpwuid(os.geteuid())[0]}"]
    if not (home / "data").exists():
        home.mkdir(exist_ok=True)
        _output(*command, "--initialize-insecure")
    (home / "init.sql").write_text("CREATE USER IF NOT EXISTS orbit;\nGRANT ALL ON *.* TO orbit;\n")
    port = free_port()
    command += ["--bind-address=127.0.0.1", f"--port={port}", "--socket=", "--mysqlx=OFF", "--tls-version="]
    command += ["--skip-log-bin", "--performance-schema=OFF", "--innodb-buffer-pool-size=1G", "--max-connections=400"]
    with running([*command, f"--init-file={home / 'init.sql'}"], log, stop_seconds=60) as server:
        server.wait_until(lambda: is_listening(port), "MySQL to start")
        yield Server(port, server.process.pid, query(port, "SELECT VERSION()")[0][0])


@contextmanager
def redis(parent: Path, log: Path) -> Iterator[Server]:
    program = find_program("redis-server")
    if program is None:
        raise ServerUnavailable("Redis is not installed (Debian: apt-get install redis-server)")
    version = _output(program, "--version").partition("v=")[2].split()[0]
    port = free_port()
    durability = ("--appendonly", "yes", "--appendfsync", "everysec", "--save", "")
    with (
        tempfile.TemporaryDirectory(prefix="redis-", dir=parent) as data,
        running([program, "--bind", "127.0.0.1", "--port", str(port), "--dir", data, *durability], log) as server,
    ):
        server.wait_until(lambda: is_listening(port), "Redis to start")
        yield Server(port, server.process.pid, version)


@contextmanager
def postgres() -> Iterator[Server]:
    """The data is in /var/tmp, which is on disk and which the user `nobody` can reach."""
    programs = postgres_support.find_programs()
    if programs is None:
        raise ServerUnavailable("PostgreSQL is not installed (Debian: apt-get install postgresql)")
    version = _output(programs / "postgres", "--version").split()[2]
    with tempfile.TemporaryDirectory(prefix="orbit-compare-", dir="/var/tmp") as home:
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            nobody = pwd.getpwnam("nobody")
            os.chown(home, nobody.pw_uid, nobody.pw_gid)
        server, data = postgres_support.PrivatePostgres(programs, Path(home), free_port()), Path(home, "data")
        account = (f"--username={postgres_support.USER}", "--auth=trust")
        server.run("initdb", f"--pgdata={data}", *account, "--encoding=UTF8", "--locale=C")
        with (data / "postgresql.conf").open("a") as configuration:
            configuration.write(
                f"listen_addresses = '127.0.0.1'\nport = {server.port}\nunix_socket_directories = ''\n"
                "fsync = on\nsynchronous_commit = on\nshared_buffers = 512MB\nmax_connections = 300\n"
                "commit_siblings = 0\n"  # A fleet's commit_delay must apply to every flush.
                "wal_keep_size = 1GB\n"  # Commits are counted in the log, so a checkpoint must not remove it.
                "shared_preload_libraries = 'pg_stat_statements'\npg_stat_statements.track = none\n"
            )
        rules = data / "pg_hba.conf"
        rules.write_text(f"host all {PASSWORD_USER} 127.0.0.1/32 scram-sha-256\n{rules.read_text()}")
        server.run("pg_ctl", "start", f"--pgdata={data}", "--wait")
        try:
            with psycopg.connect(f"postgresql://{postgres_support.USER}@127.0.0.1:{server.port}/postgres") as admin:
                admin.execute(f"CREATE ROLE {PASSWORD_USER} LOGIN PASSWORD '{PASSWORD}'")
            yield Server(server.port, int((data / "postmaster.pid").read_text().split()[0]), version)
        finally:
            server.run("pg_ctl", "stop", f"--pgdata={data}", "--wait", "--mode=immediate")


@contextmanager
def delay_proxy(target_port: int, log: Path, delay_ms: float, commit_ms: float) -> Iterator[tuple[int, Program]]:
    """Yield the port and the process of a proxy that adds `delay_ms` to each round trip."""
    port = free_port()
    command = [sys.executable, "-m", "bench.compare.delay_proxy", *map(str, (port, target_port, delay_ms, commit_ms))]
    with running(command, log) as proxy:
        proxy.wait_until(lambda: is_listening(port), "the proxy to start")
        yield port, proxy


def empty_redis(port: int) -> None:
    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.sendall(b"FLUSHALL\r\n")
        if (reply := connection.recv(1024)) != b"+OK\r\n":
            raise MeasurementFailed(f"Redis answered FLUSHALL with {reply!r}")


def query(port: int, *statements: str) -> list[Any]:
    """Run statements on the private MariaDB, and return the rows of the last one."""
    with closing(connect(port)) as connection:
        cursor = connection.cursor()
        for statement in statements:
            cursor.execute(statement)
        return list(cursor.fetchall())


def connect(port: int) -> Any:
    return MySQLdb.connect(host="127.0.0.1", port=port, user="orbit", autocommit=True)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _output(*command: str | Path) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout
