"""Databases for processes of their own: made empty for one purpose, dropped afterwards."""

import contextlib
import fcntl
import hashlib
import os
import pickle
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from orbit_project.config.database_urls import DatabaseUrl, parse_database_url
from tests.support import engine, postgres_databases

ROOT = Path(__file__).resolve().parents[2]
KEPT = ROOT / "var" / "tests"


def once_in_this_run[T](name: str, make: Callable[[], T]) -> T:
    """What `make` gives, made by whichever of the parallel processes asks first."""
    path = Path(os.environ["ORBIT_TEST_DIRECTORY"]) / f"{name}.pickle"
    with path.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            path.write_bytes(pickle.dumps(make()))
        made: T = pickle.loads(path.read_bytes())
        return made


def once_for[T](files: Iterable[Path], name: str, make: Callable[[], T]) -> T:
    """What `make` gives, made anew only where one of the files has changed since an earlier run in this checkout."""
    seen = hashlib.sha256()
    for file in sorted({Path(__file__), *files}):
        seen.update(f"{file.relative_to(ROOT)}\n".encode() + file.read_bytes())
    kept = KEPT / f"{name}-{seen.hexdigest()[:32]}.pickle"
    KEPT.mkdir(parents=True, exist_ok=True)
    with (KEPT / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not kept.exists():
            made = pickle.dumps(make())
            for old in KEPT.glob(f"{name}-*.pickle"):
                old.unlink()
            partial = kept.with_suffix(".partial")
            partial.write_bytes(made)
            partial.rename(kept)
        found: T = pickle.loads(kept.read_bytes())
    return found


@contextlib.contextmanager
def private_database(purpose: str) -> Iterator[str]:
    """The URL of an empty database that nobody else uses, on the engine of this run. Schema not applied."""
    assert engine.is_expected, "mark the test with `database`: without it, it is left out on database servers"
    url = engine.database_url(f"{purpose}_{engine.worker_name()}")
    read = parse_database_url(url)
    if read.engine == engine.SQLITE:
        _remove_files(Path(read.name))
        try:
            yield url
        finally:
            _remove_files(Path(read.name))
        return
    if read.engine == engine.POSTGRESQL:
        with postgres_databases.owned_database(read.name, read.password):
            yield url
        return
    _on_server(f"DROP DATABASE IF EXISTS `{read.name}`")  # of a process of this run that was killed
    _on_server(f"CREATE DATABASE `{read.name}` CHARACTER SET utf8mb4")
    try:
        yield url
    finally:
        _on_server(f"DROP DATABASE IF EXISTS `{read.name}`")


def connect(url: str) -> Any:
    """A plain DB-API connection, autocommit, for looking at a database from outside Orbit."""
    read = parse_database_url(url)
    if read.engine == engine.SQLITE:
        return sqlite3.connect(read.name, timeout=20, isolation_level=None)
    if read.engine == engine.POSTGRESQL:
        return postgres_databases.connect(url)
    return _connect_mysql(read, read.name)


def list_tables_sql() -> str:
    return {
        engine.MYSQL: "SHOW TABLES",
        engine.POSTGRESQL: "SELECT tablename FROM pg_tables WHERE tableowner = current_user",
        engine.SQLITE: "SELECT name FROM sqlite_master",
    }[engine.chosen_engine()]


@dataclass(frozen=True)
class Copy:
    """What a database holds, to make others like it: applying the schema anew takes many times as long."""

    file: bytes = b""
    script: str = ""
    tables: tuple[
        tuple[str, str, list[tuple[Any, ...]]], ...
    ] = ()  # how to create one, how to insert into it, its rows

    @classmethod
    def of(cls, url: str) -> Self:
        if parse_database_url(url).engine == engine.POSTGRESQL:
            return cls(script=postgres_databases.dump(url))
        with contextlib.closing(connect(url)) as connection:
            if parse_database_url(url).engine == engine.SQLITE:
                return cls(file=connection.serialize())
            cursor = connection.cursor()
            cursor.execute("SHOW TABLES")
            return cls(tables=tuple(cls._table(cursor, name) for (name,) in cursor.fetchall()))

    @staticmethod
    def _table(cursor: Any, name: str) -> tuple[str, str, list[tuple[Any, ...]]]:
        cursor.execute(f"SHOW CREATE TABLE `{name}`")
        create = cursor.fetchone()[1]
        cursor.execute(
            "SELECT column_name FROM information_schema.columns WHERE table_schema = DATABASE() AND table_name = %s"
            " AND extra NOT LIKE '%%GENERATED%%' ORDER BY ordinal_position",
            [name],
        )
        columns = [column for (column,) in cursor.fetchall()]
        listed = ", ".join(f"`{column}`" for column in columns)
        cursor.execute(f"SELECT {listed} FROM `{name}`")
        insert = f"INSERT INTO `{name}` ({listed}) VALUES ({', '.join(['%s'] * len(columns))})"
        return create, insert, list(cursor.fetchall())

    def fill(self, url: str) -> None:
        """Into an empty database."""
        if self.file:
            Path(parse_database_url(url).name).write_bytes(self.file)
            return
        with contextlib.closing(connect(url)) as connection:
            cursor = connection.cursor()
            if self.script:
                cursor.execute(self.script)
                return
            cursor.execute("SET foreign_key_checks = 0")
            for create, insert, rows in self.tables:
                cursor.execute(create)
                if rows:
                    cursor.executemany(insert, rows)


def _connect_mysql(server: DatabaseUrl, database: str | None) -> Any:
    import MySQLdb

    place: dict[str, Any] = {"host": server.host, "port": server.port or 3306}
    if "unix_socket" in server.option:
        place = {"unix_socket": server.option["unix_socket"]}
    if database is not None:
        place["database"] = database
    connection = MySQLdb.connect(user=server.user, password=server.password, charset="utf8mb4", **place)
    connection.autocommit(True)
    return connection


def server_version() -> str:
    """The engine of this run with its version."""
    if engine.chosen_engine() == engine.SQLITE:
        return f"sqlite-{sqlite3.sqlite_version}"
    if engine.chosen_engine() == engine.POSTGRESQL:
        with postgres_databases.connect(engine.postgres_admin_url()) as admin:
            return f"postgresql-{admin.info.server_version}"
    with contextlib.closing(_connect_mysql(engine.mysql_server(), None)) as connection:
        return str(connection.get_server_info())


def _on_server(statement: str) -> None:
    with contextlib.closing(_connect_mysql(engine.mysql_server(), None)) as connection:
        connection.cursor().execute(statement)


def _remove_files(path: Path) -> None:
    for suffix in ("", "-wal", "-shm", ".migrating"):
        path.with_name(path.name + suffix).unlink(missing_ok=True)
