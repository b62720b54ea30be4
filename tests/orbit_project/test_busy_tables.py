"""A migration that meets a long transaction lets queries through, names it, and keeps no other server from starting."""

import re
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest

from orbit_project.config.database_urls import parse_database_url
from tasks_app.contract.schema_changes import describe_blockers
from tasks_app.databases.postgresql.upkeep import KEY
from tests.support import engine
from tests.support.databases import connect, private_database
from tests.support.fixtures import migrated_database
from tests.support.python import PythonProcess
from tests.support.sdk.node_project import execute, project_on
from tests.support.server import ROOT, manage, orbit_environ
from tests.support.waiting import eventually

pytestmark = [pytest.mark.database, pytest.mark.server_only("readers do not block a migration on SQLite")]
SECONDS = 120
IS_MYSQL = engine.chosen_engine() == engine.MYSQL
WAITING = "Orbit's migration is waiting for"


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def rows(connection, query):
    cursor = connection.cursor()
    cursor.execute(query)
    return list(cursor.fetchall())


@contextmanager
def report(url, table):
    """Keeps a transaction open that has read the table. Gives the words with which a migration names it."""
    with closing(connect(url)) as connection:
        ((number,),) = rows(connection, "SELECT CONNECTION_ID()" if IS_MYSQL else "SELECT pg_backend_pid()")
        connection.cursor().execute("BEGIN")
        rows(connection, f"SELECT COUNT(*) FROM {table}")
        yield f"connection {number}," if IS_MYSQL else f"process {number},"


def count_rows(url, table):
    """Fails if it has to wait for as long as a request would."""
    with closing(connect(url)) as connection:
        connection.cursor().execute("SET lock_wait_timeout = 12" if IS_MYSQL else "SET lock_timeout = '12s'")
        return rows(connection, f"SELECT COUNT(*) FROM {table}")[0][0]


def take_migration_lock(connection):
    """Takes it until the connection closes, as every release does. Returns whether it was free."""
    if not IS_MYSQL:
        return rows(connection, f"SELECT pg_try_advisory_lock({KEY})")[0][0]
    cursor = connection.cursor()
    cursor.execute("CREATE TABLE IF NOT EXISTS orbit_migration_lock (id INT PRIMARY KEY)")
    cursor.execute("BEGIN")
    cursor.execute("INSERT IGNORE INTO orbit_migration_lock (id) VALUES (1)")
    return True


class Migrate:
    def __init__(self, url, folder, stack, *arguments):
        log = folder / "migrate.log"
        log.touch()
        command = ["manage.py", "migrate", *arguments]
        self.process = PythonProcess(command, env=orbit_environ(url), cwd=ROOT, stdout=log, stderr=log)
        self.output = log.read_text
        stack.callback(self.process.kill)


def wait_for_output(command, text):
    eventually(lambda: text in command.output(), SECONDS, describe=command.output)


@pytest.mark.slow
def test_a_report_stops_neither_queries_nor_an_earlier_release(tmp_path, stack):
    url = stack.enter_context(migrated_database("report"))
    with report(url, "django_session") as name:
        migrate = Migrate(url, tmp_path, stack, "sessions", "zero")
        wait_for_output(migrate, WAITING)

        assert count_rows(url, "django_session") == 0
        with closing(connect(url)) as earlier_release:
            eventually(lambda: take_migration_lock(earlier_release))
        wait_for_output(migrate, name)

    assert migrate.process.wait(SECONDS) == 0, migrate.output()
    assert (migrate.output().count("Unapplying sessions"), migrate.output().count(" OK")) == (1, 1)
    assert manage(url, "migrate", "sessions", "--check", check=False).returncode == 1


@pytest.mark.slow
@pytest.mark.mariadb_only("MySQL's lists of sessions fail while one runs a statement with an emoji or bytes")
def test_the_statements_of_other_sessions_do_not_end_a_waiting_migration(tmp_path, stack):
    url = stack.enter_context(migrated_database("emoji"))
    other = stack.enter_context(closing(connect(url)))
    thread = stack.enter_context(ThreadPoolExecutor(1))
    with closing(connect(url)) as holder, report(url, "django_session"):
        rows(holder, "SELECT GET_LOCK(DATABASE(), 0)")
        running = thread.submit(rows, other, f"SELECT GET_LOCK(DATABASE(), {SECONDS}), '\N{GRINNING FACE}'")
        migrate = Migrate(url, tmp_path, stack, "sessions", "zero")

        eventually(lambda: WAITING in migrate.output() or migrate.process.poll() is not None, SECONDS)

        assert f"{WAITING} a transaction that has used the table django_session" in migrate.output()
        assert not running.done()

    assert migrate.process.wait(SECONDS) == 0, migrate.output()


def test_a_release_with_nothing_to_migrate_does_not_wait_for_another(stack):
    url = stack.enter_context(migrated_database("current"))
    assert take_migration_lock(stack.enter_context(closing(connect(url))))

    done = manage(url, "migrate")

    assert ("No migrations to apply" in done.stdout, done.stderr) == (True, "")


@pytest.mark.slow
def test_ctrl_c_ends_a_waiting_migration(tmp_path, stack):
    url = stack.enter_context(migrated_database("interrupt"))
    with report(url, "django_session"):
        migrate = Migrate(url, tmp_path, stack, "sessions", "zero")
        wait_for_output(migrate, WAITING)

        migrate.process.send_signal(signal.SIGINT)

        assert migrate.process.wait(SECONDS) != 0
        assert count_rows(url, "django_session") == 0


@pytest.mark.slow
def test_the_projects_migrate_gives_way_too_and_continues_after_ctrl_c(tmp_path, stack):
    url = stack.enter_context(private_database("project"))
    project = project_on(url, tmp_path, stack)
    table = "orbit_outbox_nodedatabase" if IS_MYSQL else "public.orbit_outbox_nodedatabase"
    project.manage("migrate", "orbit_outbox", "0008")  # The next one creates a table, and then changes this one.

    with report(url, table) as name:
        interrupted = project.start("interrupted", "migrate")
        wait_for_output(interrupted, WAITING)
        assert count_rows(url, table) == 0
        interrupted.process.send_signal(signal.SIGINT)
        assert interrupted.process.wait(SECONDS) != 0

        repeated = project.start("repeated", "migrate")
        wait_for_output(repeated, name)
        assert count_rows(url, table) == 0

    assert repeated.process.wait(SECONDS) == 0, repeated.output()
    project.manage("migrate", "--check")


@pytest.mark.mariadb_only("PostgreSQL shows every user who blocks whom")
def test_a_user_who_may_not_see_transactions_is_told_who_can(stack):
    url = stack.enter_context(private_database("unprivileged"))
    name = parse_database_url(url).name
    account = f"'{name[-30:]}'@'127.0.0.1'"
    execute(url, f"CREATE USER {account}", f"GRANT ALL ON {name}.* TO {account}")
    stack.callback(execute, url, f"DROP USER {account}")
    limited = re.sub("//[^@]*@", f"//{name[-30:]}@", url)

    with closing(connect(limited)) as connection:
        assert "PROCESS privilege" in describe_blockers(connection, "orbit_task", open_seconds=3)


@contextmanager
def slow_vacuum(url, table, fill):
    """Runs a VACUUM of the table, which the statement `fill` must make large, until the block ends."""
    execute(url, fill)
    with connect(url) as vacuum, connect(url) as observer:
        vacuum.execute("SET vacuum_cost_delay = 100; SET vacuum_cost_limit = 1")
        vacuum.pgconn.send_query(f"VACUUM {table}".encode())
        running = f"SELECT 1 FROM pg_stat_progress_vacuum WHERE pid = {vacuum.info.backend_pid}"
        eventually(lambda: rows(observer, running))
        try:
            yield lambda: bool(rows(observer, running))
        finally:
            vacuum.cancel()
            vacuum.close()


@pytest.mark.slow
@pytest.mark.postgresql_only("only it has VACUUM")
def test_a_vacuum_is_named_and_does_not_hold_up_comments(tmp_path, stack):
    url = stack.enter_context(migrated_database("vacuum"))
    manage(url, "migrate", "tasks_app", "0046")
    fill = "INSERT INTO orbit_failure SELECT md5(n::text), md5(''), 1 FROM generate_series(1, 100000) n"

    with slow_vacuum(url, "orbit_failure", fill) as is_running:
        comments = manage(url, "migrate", "tasks_app", "0047")
        assert is_running()
        assert "orbit_failure is busy" in comments.stderr

        migrate = Migrate(url, tmp_path, stack)
        wait_for_output(migrate, f"{WAITING} the VACUUM of orbit_failure in PostgreSQL process")

    assert migrate.process.wait(SECONDS) == 0, migrate.output()
