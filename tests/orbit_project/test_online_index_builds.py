"""On MariaDB and MySQL, an index build gives way at its start, but is not discarded for a transaction at its end."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tasks_app.contract.schema_changes import LOCK_SECONDS, change_table
from tests.support.databases import connect, private_database
from tests.support.waiting import eventually

pytestmark = [pytest.mark.database, pytest.mark.mariadb_only("PostgreSQL needs no lock at the end of a build")]
BUILD = "CREATE INDEX `by_name` ON `example` (`name`)"
WAITING = "SELECT 1 FROM information_schema.processlist WHERE info = %s AND state LIKE 'Waiting%%' AND time > %s"


def test_a_build_outwaits_a_transaction_that_began_after_its_start():
    with (
        private_database("build") as url,
        closing(connect(url)) as migration,
        closing(connect(url)) as other,
        ThreadPoolExecutor(1) as thread,
    ):
        cursor, report = migration.cursor(), other.cursor()
        cursor.execute("CREATE TABLE example (id INT PRIMARY KEY, name VARCHAR(32))")
        cursor.execute("SET lock_wait_timeout = 77")

        def build():
            report.execute("BEGIN")
            report.execute("SELECT * FROM example")
            ending = thread.submit(end_report_late)
            cursor.execute(BUILD)
            ending.result()

        def end_report_late():
            eventually(lambda: report.execute(WAITING, [BUILD, LOCK_SECONDS]))
            other.rollback()

        change_table(cursor, BUILD, build)

        assert cursor.execute("SHOW INDEX FROM example WHERE key_name = 'by_name'") == 1
        cursor.execute("SELECT @@lock_wait_timeout")
        assert cursor.fetchone() == (77,)
