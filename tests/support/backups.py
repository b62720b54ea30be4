"""Backs up and restores a test's databases with the tools that docs/production/backups.md names."""

import shutil
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

from orbit_project.config.database_urls import DatabaseUrl, parse_database_url
from tests.support import engine
from tests.support.databases import connect
from tests.support.postgres import find_programs
from tests.support.project_environments import mysqldump_program


def back_up(url: str, file: Path) -> None:
    database = parse_database_url(url)
    if database.engine == engine.SQLITE:  # The shell's `.backup` calls the same API.
        with closing(connect(url)) as source, closing(sqlite3.connect(file)) as target:
            source.backup(target)
    elif database.engine == engine.POSTGRESQL:
        subprocess.run([_postgres_program("pg_dump"), "--format=custom", f"--file={file}", url], check=True)
    else:
        program, *own_options = _dump_command(url)
        options = ["--single-transaction", "--quick", f"--result-file={file}", *own_options]
        subprocess.run([program, *_login(database), *options, database.name], check=True)


def _dump_command(url: str) -> list[str]:
    """MariaDB's program writes the values of generated columns, which MySQL refuses to restore."""
    with closing(connect(url)) as connection:
        version = connection.get_server_info()
    if "MariaDB" in version:
        return ["mariadb-dump"]
    return [str(mysqldump_program(version.partition("-")[0])), "--no-tablespaces", "--set-gtid-purged=OFF"]


def restore(url: str, file: Path, *, schema: str | None = None) -> None:
    """With `schema`, the rest of a PostgreSQL database stays as it is."""
    database = parse_database_url(url)
    if database.engine == engine.SQLITE:
        for suffix in ("", "-wal", "-shm"):
            Path(database.name + suffix).unlink(missing_ok=True)
        shutil.copy(file, database.name)
    elif database.engine == engine.POSTGRESQL:
        options = ["--single-transaction", "--clean", f"--dbname={url}", *([f"--schema={schema}"] if schema else [])]
        subprocess.run([_postgres_program("pg_restore"), *options, file], check=True)
    else:
        name = database.name
        recreate = f"DROP DATABASE {name}; CREATE DATABASE {name} CHARACTER SET utf8mb4; USE {name};\n"
        subprocess.run(["mariadb", *_login(database)], input=recreate.encode() + file.read_bytes(), check=True)


def _postgres_program(name: str) -> str:
    programs = find_programs()
    return name if programs is None else str(programs / name)


def _login(database: DatabaseUrl) -> list[str]:
    place = ["--protocol=tcp", f"--host={database.host}", f"--port={database.port or 3306}"]
    if "unix_socket" in database.option:
        place = [f"--socket={database.option['unix_socket']}"]
    return ["--no-defaults", *place, f"--user={database.user}", f"--password={database.password}"]
