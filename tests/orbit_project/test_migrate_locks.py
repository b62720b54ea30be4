"""On PostgreSQL, `migrate` neither blocks queries for long nor holds back vacuum while it waits."""

import pytest
from django.db import connection

from tasks_app.databases import migrating
from tests.support.databases import connect
from tests.support.fixtures import migrated_database
from tests.support.python import PythonProcess
from tests.support.server import ROOT, orbit_environ
from tests.support.waiting import eventually
from tests.tasks_app import factories as f

pytestmark = [pytest.mark.postgresql_only("its locks and snapshots"), pytest.mark.database]


@pytest.mark.slow
def test_a_migration_gives_way_to_queries_until_its_table_is_free(tmp_path):
    log = tmp_path / "log"
    log.touch()
    with migrated_database("busy") as url, connect(url) as backup, connect(url) as node:
        with backup.transaction():
            backup.execute("SELECT * FROM django_session")
            command = ["manage.py", "migrate", "sessions", "zero"]
            process = PythonProcess(command, env=orbit_environ(url), cwd=ROOT, stdout=log, stderr=log)
            eventually(lambda: "a table is in use" in log.read_text(), timeout=120)
            (pid,) = backup.execute("SELECT pg_backend_pid()").fetchone()
            eventually(lambda: f"PostgreSQL process {pid}," in log.read_text(), timeout=120)

            assert node.execute("SELECT count(*) FROM django_session").fetchone() == (0,)

        assert process.wait(120) == 0, log.read_text()
        assert node.execute("SELECT to_regclass('django_session')").fetchone() == (None,)


def test_the_migration_lock_excludes_others_and_holds_no_snapshot(database, monkeypatch):
    monkeypatch.setattr(migrating, "WAIT_SECONDS_MAX", 0)
    waits = []

    def lock():
        return connection.upkeep.migration_lock(lambda: waits.append(True))

    with lock():
        (holder,) = f.rows_of("pg_stat_activity", "datname = current_database() AND state = 'idle in transaction'")
        assert (holder.backend_xmin, holder.backend_xid) == (None, None)
        with pytest.raises(migrating.MigrationLockTimeout), lock():
            pass
    assert waits == [True]
