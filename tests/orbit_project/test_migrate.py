"""`migrate` from many nodes at once: every process ends well, and each migration is applied once."""

import contextlib

import pytest

from tests.support.databases import Copy, connect, list_tables_sql, private_database
from tests.support.fixtures import migrated_database
from tests.support.mariadb import start_private_mariadb
from tests.support.python import PythonProcess, run_python
from tests.support.server import ROOT, manage, orbit_environ

PROCESSES = 3
INTERRUPTED_MIGRATE = ("-m", "tests.orbit_project.interrupted_migrate")


def rows(url, query):
    with contextlib.closing(connect(url)) as connection:
        cursor = connection.cursor()
        cursor.execute(query)
        return list(cursor.fetchall())


def schema(url):
    # MySQL shows the literals of a CHECK in the character set of either the connection or the column.
    tables = [create.replace("_utf8mb4'", "_ascii'").splitlines() for create, *_ in Copy.of(url).tables]
    # It omits DEFAULT NULL after a default was dropped, but shows it in a copy of that table.
    return {
        (name, line.rstrip(",").replace(" DEFAULT NULL", "")) for name, *lines, _options in tables for line in lines
    }


@pytest.mark.slow
@pytest.mark.each_engine
@pytest.mark.database
def test_many_nodes_may_migrate_at_once(tmp_path):
    with private_database("migrate") as url:
        log, environ = tmp_path / "log", orbit_environ(url)
        command = ["manage.py", "migrate", "--verbosity", "0"]
        processes = [PythonProcess(command, env=environ, cwd=ROOT, stdout=log, stderr=log) for _ in range(PROCESSES)]

        assert [process.wait(200) for process in processes] == [0] * PROCESSES, log.read_text()
        with contextlib.closing(connect(url)) as connection:
            cursor = connection.cursor()
            cursor.execute("SELECT app, name, count(*) FROM django_migrations GROUP BY app, name HAVING count(*) > 1")
            assert list(cursor.fetchall()) == []
        assert manage(url, "migrate", "--check").returncode == 0


@pytest.mark.smoke
@pytest.mark.mariadb_only("SQLite rolls an interrupted migration back")
@pytest.mark.database
def test_an_interrupted_migration_is_finished_by_the_next_run():
    with migrated_database("resume") as url, contextlib.closing(connect(url)) as connection:
        complete = schema(url)
        cursor = connection.cursor()
        cursor.execute("DELETE FROM django_migrations WHERE app = 'tasks_app' AND name >= '0018'")
        cursor.execute("DELETE FROM django_migrations WHERE app = 'orbit_project' AND name >= '0006'")  # They follow.
        # One missing change of each kind, among others of that kind that were made.
        cursor.execute("DROP TABLE orbit_key_backlog")
        cursor.execute("ALTER TABLE orbit_queue DROP CONSTRAINT queue_key_start_rate_is_whole")
        cursor.execute("ALTER TABLE orbit_task DROP COLUMN superseded_by, DROP INDEX task_of_fairness_key")

        manage(url, "migrate")

        assert schema(url) == complete


@pytest.mark.sqlite_only("MariaDB has no transactions for schema changes")
@pytest.mark.each_engine
@pytest.mark.database
def test_a_migration_with_deferred_statements_is_committed_with_its_record():
    with private_database("interrupted") as url:
        done = run_python(*INTERRUPTED_MIGRATE, "sessions", env=orbit_environ(url), cwd=ROOT, timeout=280)

        assert done.returncode == 0, done.stderr[-3000:]
        assert rows(url, "SELECT app, name FROM django_migrations") == [("sessions", "0001_initial")]
        assert rows(url, "SELECT type FROM sqlite_master WHERE name LIKE 'django_session_expire%'") == [("index",)]


@pytest.mark.slow
@pytest.mark.mariadb_only("SQLite rolls an interrupted migration back")
@pytest.mark.database
def test_every_migration_of_every_app_can_be_interrupted():
    with private_database("interrupted") as url, migrated_database("whole") as whole:
        done = run_python(*INTERRUPTED_MIGRATE, env=orbit_environ(url), cwd=ROOT, timeout=280)

        assert done.returncode == 0, done.stderr[-3000:]
        assert int(done.stdout.splitlines()[-1]) == len(
            rows(url, "SELECT id FROM django_migrations WHERE app <> 'orbit_barriers'")
        )
        # The test settings add the SDK's app to the shared schema.
        assert schema(url) == {(table, line) for table, line in schema(whole) if "`orbit_outbox_" not in table}
        grants = "SELECT count(*) FROM auth_group_permissions"
        assert rows(url, grants) == rows(whole, grants)


@pytest.mark.mariadb_only("SQLite never skips a change")
@pytest.mark.database
def test_a_table_of_another_program_is_not_taken_for_an_interrupted_migration():
    with private_database("foreign") as url:
        rows(url, "CREATE TABLE django_session (session_key INT PRIMARY KEY)")

        refused = manage(url, "migrate", "sessions", check=False)

        assert "already exists, without the columns session_data, expire_date" in refused.stderr
        assert rows(url, "SELECT name FROM django_migrations") == []


def test_a_database_that_cannot_be_reached_is_one_sentence():
    refused = manage("mysql://orbit:secret@127.0.0.1:1/orbit", "migrate", check=False)

    assert refused.returncode == 1
    assert refused.stderr.startswith("CommandError: the database cannot be used: (2002, ")
    assert refused.stderr.count("\n") == 1


@pytest.mark.mariadb_only("SQLite knows Unicode alone")
@pytest.mark.database
def test_a_database_without_full_unicode_is_refused_with_the_fix():
    with migrated_database("latin") as url, contextlib.closing(connect(url)) as connection:
        cursor = connection.cursor()
        cursor.execute("ALTER TABLE orbit_audit_entry MODIFY reason varchar(1000) CHARACTER SET latin1 COMMENT 'it''s'")
        cursor.execute("ALTER DATABASE CHARACTER SET latin1")

        for command in ("migrate", "orbit_serve"):
            refused = manage(url, command, "--no-color", check=False)
            assert refused.returncode == 1
        faults = [line for line in refused.stderr.splitlines() if line.startswith("- ")]
        assert len(faults) == 2, refused.stderr
        for fault in faults:
            cursor.execute(fault.split(": ", 1)[1])

        manage(url, "migrate", "--verbosity", "0")
        cursor.execute("SHOW FULL COLUMNS FROM orbit_audit_entry LIKE 'reason'")
        column = cursor.fetchone()
        assert (column[1], column[2].split("_")[0], column[3], column[8]) == ("varchar(1000)", "utf8mb4", "YES", "it's")


@pytest.mark.mariadb_only("the durability of a server is a setting of the server")
@pytest.mark.database
def test_a_server_that_may_lose_commits_is_refused_unless_that_is_accepted():
    with start_private_mariadb(scratch=True, options=("--innodb-flush-log-at-trx-commit=2",)) as server:
        refused = manage(server.url, "orbit_serve", check=False)
        manage(server.url, "migrate", "--plan", ORBIT_ACCEPT_RELAXED_DURABILITY="1")
    assert refused.returncode == 1
    assert "innodb_flush_log_at_trx_commit is 2" in refused.stderr


@pytest.mark.each_engine
@pytest.mark.database
@pytest.mark.parametrize(("option", "status"), [("--plan", 0), ("--check", 1)])
def test_a_run_that_only_reports_creates_no_table(option, status):
    with private_database("report") as url:
        done = manage(url, "migrate", option, check=False)

        assert (done.returncode, done.stderr) == (status, "")
        assert rows(url, list_tables_sql()) == []
