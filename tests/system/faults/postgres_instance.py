"""A PostgreSQL server with durable settings that can be killed, frozen and copied to a standby."""

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psycopg

from tests.support.ports import free_port
from tests.support.postgres import PostgresUnavailable, as_owner_of, find_programs, server_directory
from tests.support.waiting import eventually
from tests.system.faults.auditor import Database

ADMIN = "postgres"
USER = "app"  # not "orbit", because the default search path would then find Orbit's schema
WAIT_SECONDS_MAX = 180
SETTINGS = (
    "listen_addresses = '127.0.0.1'",
    "unix_socket_directories = ''",
    "dynamic_shared_memory_type = mmap",  # so that a killed server leaves nothing outside its directory
    "max_connections = 200",
    "max_wal_size = 256MB",
    "wal_keep_size = 128MB",
)


class Instance:
    """A data directory below `home`, and its server on a loopback port."""

    def __init__(self, home: Path) -> None:
        self.home, self.port = home, free_port()
        self.data, self.log = home / f"data-{self.port}", home / "server.log"
        self.url = f"postgresql://{USER}@127.0.0.1:{self.port}/orbit"
        self._process: subprocess.Popen[bytes] | None = None

    def admin(self, database: str = "postgres") -> Database:
        return Database(f"postgresql://{ADMIN}@127.0.0.1:{self.port}/{database}")

    def create(self, *settings: str) -> None:
        """Starts a new server. Orbit's user owns its database, and is not a superuser."""
        self._run("initdb", f"--username={ADMIN}", "--auth=trust", "--encoding=UTF8", "--locale=C", "--no-sync")
        with (self.data / "postgresql.conf").open("a") as configuration:
            configuration.writelines(f"{line}\n" for line in (*SETTINGS, *settings))
        self.start()
        with self.admin() as admin:
            admin.rows(f"CREATE USER {USER}")
            admin.rows(f"CREATE DATABASE orbit OWNER {USER}")

    def follow(self, primary: Instance) -> None:
        """Starts a standby from a copy of `primary`."""
        source = "--host=127.0.0.1", f"--port={primary.port}", f"--username={ADMIN}"
        self._run("pg_basebackup", *source, "--checkpoint=fast", "--write-recovery-conf", "--no-sync", "--no-manifest")
        self.start()

    def start(self) -> None:
        eventually(self._answers, WAIT_SECONDS_MAX, describe=self._log_tail)

    def _answers(self) -> bool:
        # A server refuses to start while processes of a killed one are still exiting.
        if self._process is None or self._process.poll() is not None:
            self._process = self._spawn("postgres", "-p", str(self.port))
        try:
            self.admin().close()
        except psycopg.OperationalError:
            return False
        return True

    def signal_all(self, number: int) -> None:
        """Signals every process of the server. They do not share a process group."""
        assert self._process is not None
        pid = self._process.pid
        os.kill(pid, signal.SIGSTOP)  # so that it neither starts nor reaps a child meanwhile
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(child), number)
        os.kill(pid, number)

    def kill(self) -> None:
        if self._process is not None and self._process.poll() is None:
            self.signal_all(signal.SIGKILL)
            self._process.wait()

    def remove(self) -> None:
        self.kill()
        shutil.rmtree(self.data, ignore_errors=True)

    def _run(self, program: str, *arguments: str) -> None:
        if code := self._spawn(program, *arguments).wait(WAIT_SECONDS_MAX):
            raise PostgresUnavailable(f"{program} exited with status {code}: {self._log_tail()}")

    def _spawn(self, program: str, *arguments: str) -> subprocess.Popen[bytes]:
        if (programs := find_programs()) is None:
            raise PostgresUnavailable("PostgreSQL is not installed (Debian: apt-get install postgresql)")
        account = as_owner_of(self.home)
        command = [str(programs / program), "-D", str(self.data), *arguments]
        with self.log.open("ab") as log:  # In its own session, because Ctrl-C ends the faults but not the audit.
            return subprocess.Popen(command, cwd=self.home, stdout=log, stderr=log, start_new_session=True, **account)

    def _log_tail(self) -> str:
        return self.log.read_text(errors="replace")[-1500:]


@contextlib.contextmanager
def new_instance(*settings: str) -> Iterator[Instance]:
    """`settings` are further lines for postgresql.conf."""
    home = server_directory("postgres")
    instance = Instance(home)
    try:
        instance.create(*settings)
        yield instance
    finally:
        instance.kill()
        shutil.rmtree(home, ignore_errors=True)
