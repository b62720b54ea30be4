"""On SQLite, the transactions of concurrent tasks wait for each other."""

import os

import pytest

from tests.support.programs import program_source
from tests.support.python import run_python


@pytest.mark.parametrize(("options", "mode"), [("{}", "IMMEDIATE"), ('{"transaction_mode": "EXCLUSIVE"}', "EXCLUSIVE")])
def test_tasks_that_read_and_then_write_all_succeed(tmp_path, orbit_server, options, mode):
    program = program_source(__file__, "sqlite_counter")
    arguments = ["db.sqlite3", options, str(orbit_server.aged.path), orbit_server.url]
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("ORBIT_", "DJANGO_"))}

    run = run_python("-c", program, *arguments, env=environment, cwd=tmp_path, timeout=120)

    assert run.stdout.strip() == f"30 succeeded, the counter is 30, in the modes ['{mode}']", run.stderr
