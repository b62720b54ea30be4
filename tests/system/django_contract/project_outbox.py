"""The outbox's own checks on PostgreSQL and the newest Django; see `database_program`."""

import subprocess

from tests.support.postgres import private_postgres
from tests.support.project_environments import python_of
from tests.support.server import ROOT


def test_the_outbox_works_on_postgresql() -> None:
    program = ROOT / "tests/sdk/contrib/django/programs/database_program.py"
    with private_postgres() as postgres:
        command = [python_of("django-6.1"), "-P", str(program), postgres.create_database("outbox", icu_locale="da-DK")]
        done = subprocess.run(
            command, env={"PYTHONPATH": str(ROOT / "sdk")}, capture_output=True, text=True, check=False
        )

    assert done.returncode == 0, done.stderr
