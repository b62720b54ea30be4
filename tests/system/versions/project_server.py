"""Each supported Django creates the same schema, and a node continues the work that another Django stored."""

import contextlib
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.releases.deployment import Programs
from tests.support import engine
from tests.support.databases import connect, private_database
from tests.support.deadlines import end_current_leases
from tests.support.project_environments import DJANGO_VERSIONS, server_python
from tests.support.server import COMMAND_SECONDS_MAX, ROOT, ServerProcess, bootstrap, orbit_environ

pytestmark = pytest.mark.database


def manage_with(django: str, url: str, *arguments: str) -> str:
    done = subprocess.run(
        [server_python(django), "manage.py", *arguments],
        env=orbit_environ(url),
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=COMMAND_SECONDS_MAX,
    )
    assert done.returncode == 0, f"Django {django}: {' '.join(arguments)}\n{done.stdout}\n{done.stderr}"
    return done.stdout


@pytest.fixture
def databases(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[dict[str, str]]:
    """For each Django version, the URL of a database that this version has migrated."""
    with contextlib.ExitStack() as stack:
        urls = {}
        for number, django in enumerate(DJANGO_VERSIONS):
            if request.param == "sqlite":
                urls[django] = f"sqlite:///{tmp_path / django}.sqlite3"
            else:
                assert engine.chosen_engine() == engine.MYSQL, "set ORBIT_TEST_ENGINE=mysql, or run `make test-django`"
                urls[django] = stack.enter_context(private_database(f"django{number}"))
            manage_with(django, urls[django], "migrate")
        yield urls


def schema(url: str) -> dict[str, object]:
    """Return the definition of every table and index, and the names of the applied migrations."""
    with contextlib.closing(connect(url)) as connection:
        cursor = connection.cursor()
        cursor.execute("SELECT app, name FROM django_migrations")
        found: dict[str, object] = {"applied migrations": set(cursor.fetchall())}
        if url.startswith("sqlite"):
            cursor.execute("SELECT name, sql FROM sqlite_master")
            return found | {name: with_bare_booleans(sql or "") for name, sql in cursor.fetchall()}
        cursor.execute("SHOW TABLES")
        for (table,) in cursor.fetchall():
            cursor.execute(f"SHOW CREATE TABLE `{table}`")
            found[table] = cursor.fetchone()[1].splitlines()
        return found


def with_bare_booleans(sql: str) -> str:
    """In a CHECK on SQLite, Django 6.1 writes `"paused" = 1` where 6.0 writes the equivalent `"paused"`."""
    for column in re.findall(r'("\w+") bool\b', sql):
        sql = sql.replace(f"{column} = 1", column).replace(f"{column} = 0", f"NOT {column}")
    return sql


@contextlib.contextmanager
def running(node: ServerProcess, django: str) -> Iterator[None]:
    node.python = server_python(django)
    node.start()
    try:
        yield
    finally:
        node.stop()


@pytest.mark.parametrize(
    ("databases", "before", "after"), [("mariadb", "6.1", "6.0"), ("sqlite", "6.0", "6.1")], indirect=["databases"]
)
def test_a_database_does_not_depend_on_the_django_version(
    databases: dict[str, str], before: str, after: str, tmp_path: Path
) -> None:
    for django in DJANGO_VERSIONS[1:]:
        assert schema(databases[django]) == schema(databases[DJANGO_VERSIONS[0]]), f"Django {django}"

    url = databases[before]
    credentials = bootstrap(url, application="tests", namespace="aged", more=("--queue", "work"))
    node = ServerProcess(url)
    programs = Programs(ROOT, tmp_path, node.url, credentials.path)
    with running(node, before):
        programs.run("-m", "stored_tasks", "before", "steps")
    with running(node, after):
        end_current_leases(url)
        programs.run("-m", "stored_tasks", "after", "steps")
    manage_with(after, url, "orbit_check")


@pytest.mark.parametrize("django", DJANGO_VERSIONS)
def test_no_migration_is_missing(django: str, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path / 'empty.sqlite3'}"

    assert "No changes detected" in manage_with(django, url, "makemigrations", "--check", "--dry-run")
