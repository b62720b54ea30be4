"""A private PostgreSQL server, for Orbit and for the Django projects under test.

Standard library only. As a program, `python -m tests.support.postgres` prints a URL and runs until its input ends.
"""

import contextlib
import os
import pwd
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.ports import free_port
from tests.support.scratch import PID_FILE, scratch_directory

USER = "orbit"
COMMAND_SECONDS_MAX = 120


class PostgresUnavailable(Exception):
    """The server is not installed, or one of its programs failed."""


def find_programs() -> Path | None:
    """Return the directory of the server's programs. Debian installs them outside PATH, one directory per version."""
    if (on_path := shutil.which("initdb")) is not None:
        return Path(on_path).resolve().parent
    installed = Path("/usr/lib/postgresql").glob("*/bin/initdb")
    newest = max(installed, key=lambda path: float(path.parents[1].name), default=None)
    return None if newest is None else newest.parent


def server_directory(purpose: str) -> Path:
    """Create a scratch directory that root does not own, because PostgreSQL and PgBouncer refuse to run as root."""
    home = scratch_directory(purpose)
    if os.geteuid() == 0:
        nobody = pwd.getpwnam("nobody")
        os.chown(home, nobody.pw_uid, nobody.pw_gid)
    return home


def as_owner_of(home: Path) -> dict[str, Any]:
    """Return the arguments of `subprocess.Popen` that run a program as the directory's owner."""
    owner = home.stat()
    return {"user": owner.st_uid, "group": owner.st_gid, "extra_groups": []} if os.geteuid() == 0 else {}


@dataclass(frozen=True)
class PrivatePostgres:
    """A server on a loopback port. The user `orbit` is a superuser and needs no password."""

    programs: Path
    home: Path
    port: int

    @property
    def url(self) -> str:
        """The superuser's URL for the maintenance database."""
        return f"postgresql://{USER}@127.0.0.1:{self.port}/postgres"

    def create_database(self, name: str, *, icu_locale: str | None = None) -> str:
        """Create a database and return its URL. `icu_locale="da-DK"` gives it the Danish collation."""
        collation = [] if icu_locale is None else ["--locale-provider=icu", f"--icu-locale={icu_locale}"]
        address = ["--host=127.0.0.1", f"--port={self.port}", f"--username={USER}"]
        self.run("createdb", *address, "--template=template0", *collation, name)
        return f"postgresql://{USER}@127.0.0.1:{self.port}/{name}"

    def run(self, program: str, *arguments: str) -> None:
        """Run one of PostgreSQL's programs as the owner of the data. Raises PostgresUnavailable."""
        log = self.home / "server.log"
        with log.open("ab") as output:
            done = subprocess.run(
                [self.programs / program, *arguments],
                cwd=self.home,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                timeout=COMMAND_SECONDS_MAX,
                check=False,
                **as_owner_of(self.home),
            )
        if done.returncode != 0:
            tail = "\n".join(log.read_text(errors="replace").splitlines()[-8:])
            raise PostgresUnavailable(f"{program} exited with status {done.returncode}: {tail}")


@contextlib.contextmanager
def private_postgres(*settings: str) -> Iterator[PrivatePostgres]:
    """Start a server with temporary data, and stop and remove it afterwards. Raises PostgresUnavailable.

    `settings` are added to postgresql.conf as lines.
    """
    programs = find_programs()
    if programs is None:
        raise PostgresUnavailable("PostgreSQL is not installed (Debian: apt-get install postgresql)")
    home = server_directory("postgres")
    try:
        server = PrivatePostgres(programs, home, free_port())
        data = f"--pgdata={home / 'data'}"
        server.run("initdb", data, f"--username={USER}", "--auth=trust", "--encoding=UTF8", "--locale=C", "--no-sync")
        with (home / "data" / "postgresql.conf").open("a") as configuration:
            configuration.write(
                f"listen_addresses = '127.0.0.1'\nport = {server.port}\nunix_socket_directories = ''\n"
                f"external_pid_file = '{home / PID_FILE}'\nmax_connections = 400\n"
                "max_wal_size = 256MB\n"
            )
            configuration.writelines(f"{setting}\n" for setting in settings)
        server.run("pg_ctl", "start", data, "--wait")
        try:
            yield server
        finally:
            server.run("pg_ctl", "stop", data, "--wait", "--mode=immediate")
    finally:
        shutil.rmtree(home, ignore_errors=True)


def main() -> None:
    with private_postgres() as server, contextlib.suppress(KeyboardInterrupt):
        print(server.create_database("orbit"), flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main()
