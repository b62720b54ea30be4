"""Tells a copy of a database from the original, by a fingerprint that is stored in it and so is copied with it.

- The *place* identifies the database in a way that all its replicas share. If it differs, this is a copy.
- The *cluster* is one PostgreSQL installation with its standbys. If it differs, this is a copy too.
- The *server* is the running database server, and the *keys* are digests of the program's secret keys. A failover
  changes the server, and a key rotation changes the key. This is a copy only if both have changed at once.
"""

import hmac
import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Protocol, Self

CHECK_SECONDS = 1.0  # for how long a running process relies on a comparison
HISTORY_MAX = 256  # of servers, and of keys; a process adds its own again if dropped
OUTBOX_VARIABLE = "_ORBIT_PROJECT_OUTBOX"  # A project passes its fingerprint in it to the server's `orbit_recover`.
_LOADED = " loaded "  # separates a MySQL server from the time at which its table was created


class Cursor(Protocol):
    def execute(self, sql: str, params: Sequence[str], /) -> object: ...
    def fetchone(self) -> Sequence[object]: ...


class Connection(Protocol):
    @property
    def vendor(self) -> str: ...
    @property
    def settings_dict(self) -> Mapping[str, object]: ...
    def cursor(self) -> AbstractContextManager[Cursor]: ...


@dataclass(frozen=True)
class Fingerprint:
    """Each list has alternatives: two lists match if they have one member in common."""

    places: list[str]
    servers: list[str]
    keys: list[str] = field(default_factory=list)
    clusters: dict[str, str] = field(default_factory=dict)  # IDs by major version, because pg_upgrade changes the ID

    @classmethod
    def from_json(cls, text: str) -> Self:
        stored = json.loads(text)
        return cls(**{member.name: stored[member.name] for member in fields(cls)})

    def to_json(self) -> str:
        return json.dumps(asdict(self), sort_keys=True)

    def is_copy_of(self, stored: Self) -> bool:
        if set(self.places).isdisjoint(stored.places):
            return True
        for version, cluster in self.clusters.items():  # A version without a stored ID is no evidence of a copy.
            if stored.clusters.get(version, cluster) != cluster:
                return True
        return not self._is_on_server_of(stored) and set(self.keys).isdisjoint(stored.keys)

    def _is_on_server_of(self, stored: Self) -> bool:
        """Whether a server matches. Release 1.5.0 stored no creation time for MySQL, so it is then ignored."""
        servers = self.servers
        has_times = any(_LOADED in server for server in stored.servers)
        if not has_times:
            servers = [server.partition(_LOADED)[0] for server in servers]
        return any(server in stored.servers for server in servers)

    def added_to(self, stored: Self) -> Self:
        """Return `stored` with this fingerprint's servers, keys and clusters added.

        The stored fingerprint must follow each change. Otherwise a failover today and a later key rotation would
        together look like a copy.
        """
        servers, keys = _appended(stored.servers, self.servers), _appended(stored.keys, self.keys)
        merged = replace(stored, servers=servers, keys=keys, clusters=stored.clusters | self.clusters)
        # The places are updated only together with another change. Containers can mount one SQLite file at different
        # paths, and would otherwise keep overwriting each other's.
        return stored if merged == stored else replace(merged, places=self.places)


def take_fingerprint(connection: Connection, table: str, secret_keys: Iterable[bytes]) -> Fingerprint:
    """Return the database's current fingerprint. `table` is the one in which it is stored."""
    read = {"postgresql": _postgresql, "mysql": _mysql, "sqlite": _sqlite}.get(connection.vendor, _from_settings)
    digests = [hmac.new(key, b"orbit database fingerprint", "sha256").hexdigest()[:32] for key in secret_keys]
    return replace(read(connection, table), keys=digests)


def _postgresql(connection: Connection, table: str) -> Fingerprint:
    """The place is the table's object ID, which standbys and pg_upgrade keep. Loading a dump assigns another."""
    database_id, name, table_id, started_at, version, may_read_cluster, branch, instance = _row(
        connection,
        "SELECT oid, datname, %s::regclass::oid, extract(epoch FROM pg_postmaster_start_time()),"
        " current_setting('server_version_num')::int / 10000, has_function_privilege('pg_control_system()', 'EXECUTE')"
        ", current_setting('neon.timeline_id', true), concat_ws(' ', inet_server_addr(), current_setting('port'),"
        " extract(epoch FROM coalesce(pg_stat_get_bgwriter_stat_reset_time(), pg_postmaster_start_time())))"
        " FROM pg_database WHERE datname = current_database()",
        table,
    )
    # The hosted service Neon copies a database as a "branch", which keeps the system identifier.
    clusters = {"neon": str(branch)} if branch else {}
    if may_read_cluster:
        clusters[str(version)] = str(_row(connection, "SELECT system_identifier FROM pg_control_system()")[0])
    # A server has no name, so it is known by its start time or, after a clean restart, by its address and the last
    # reset of its statistics. The address alone could be `db` in every environment, but a restore resets the
    # statistics.
    servers = [f"started {started_at}", f"{_address(connection)} reaches {instance}"]
    # The database is identified by both its ID and its name, so that one of them can change.
    places = [f"{table_id} in {database_id}", f"{table_id} in {name}"]
    return Fingerprint(places, servers, clusters=clusters)


def _mysql(connection: Connection, table: str) -> Fingerprint:
    """The server includes the table's creation time, because containers in all environments can share a host name."""
    name, *server, created_at = _row(
        connection,
        "SELECT DATABASE(), @@hostname, @@port, @@server_id, (SELECT UNIX_TIMESTAMP(create_time)"
        " FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name = %s)",
        table,
    )
    return Fingerprint(places=[str(name)], servers=[f"{' '.join(map(str, server))}{_LOADED}{created_at}"])


def _sqlite(connection: Connection, table: str) -> Fingerprint:
    (name,) = _row(connection, "SELECT file FROM pragma_database_list WHERE name = 'main'")
    path = Path(str(name))  # The name is empty for a database in memory.
    file = f"inode {path.stat().st_ino}" if path.is_file() else "no file"
    return Fingerprint(places=[str(name), file], servers=[file])


def _from_settings(connection: Connection, table: str) -> Fingerprint:
    return Fingerprint(places=[str(connection.settings_dict["NAME"])], servers=[_address(connection)])


def _address(connection: Connection) -> str:
    database_settings, options = connection.settings_dict, connection.settings_dict["OPTIONS"]
    assert isinstance(options, Mapping)
    return " ".join(
        str(database_settings.get(name.upper()) or options.get(name, "")) for name in ("host", "port", "service")
    )


def _row(connection: Connection, sql: str, *params: str) -> Sequence[object]:
    with connection.cursor() as cursor:
        cursor.execute(sql, params)
        return cursor.fetchone()


def _appended(older: list[str], newer: list[str]) -> list[str]:
    return list(dict.fromkeys([*older, *newer]))[-HISTORY_MAX:]
