"""A private PgBouncer in transaction mode. Standard library only."""

import contextlib
import shutil
import socket
import subprocess
from collections.abc import Iterator
from urllib.parse import unquote, urlsplit

from tests.support.mariadb import find_program
from tests.support.ports import free_port
from tests.support.postgres import PostgresUnavailable, as_owner_of, server_directory
from tests.support.waiting import eventually

# Round robin gives a client's consecutive transactions different sessions, which exposes reliance on session state.
_CONFIGURATION = """\
[databases]
* = host={server.hostname} port={server_port}

[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = trust
auth_file = users.txt
pool_mode = transaction
default_pool_size = {pool_size}
max_client_conn = 500
server_round_robin = 1
server_login_retry = 1
log_connections = 0
log_disconnections = 0
"""


@contextlib.contextmanager
def pgbouncer(database_url: str, *, pool_size: int = 20) -> Iterator[str]:
    """Start PgBouncer in front of a database, and yield the URL that leads through it. Raises PostgresUnavailable."""
    program = find_program("pgbouncer")
    if program is None:
        raise PostgresUnavailable("PgBouncer is not installed (Debian: apt-get install pgbouncer)")
    server, port = urlsplit(database_url), free_port()
    with contextlib.ExitStack() as stack:
        home = server_directory("pgbouncer")
        stack.callback(shutil.rmtree, home, ignore_errors=True)
        user, password = (unquote(part or "").replace('"', '""') for part in (server.username, server.password))
        (home / "users.txt").write_text(f'"{user}" "{password}"\n')
        (home / "pgbouncer.ini").write_text(
            _CONFIGURATION.format(server=server, server_port=server.port or 5432, port=port, pool_size=pool_size)
        )
        log = home / "server.log"
        with log.open("wb") as output:
            process = subprocess.Popen([program, "pgbouncer.ini"], cwd=home, stderr=output, **as_owner_of(home))
        stack.callback(process.wait)
        stack.callback(process.kill)
        eventually(lambda: process.poll() is not None or _is_listening(port))
        if process.returncode is not None:
            raise PostgresUnavailable(f"pgbouncer exited with status {process.returncode}: {log.read_text()}")
        yield server._replace(netloc=f"{server.netloc.rpartition('@')[0]}@127.0.0.1:{port}", query="").geturl()


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
