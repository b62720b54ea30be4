"""Annotated arguments and results keep their types through a real `manage.py orbit`."""

from contextlib import ExitStack

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.node_project import TASKS, create_orbit_database, project_on

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(900)]

BILLING = program_source(__file__, "typed_values_billing")


def test_types_survive_aenqueue_a_process_and_a_replay(tmp_path):
    with private_database("typed_values") as url, ExitStack() as stack:
        project = project_on(url, tmp_path, stack)
        (tmp_path / "jobs/tasks.py").write_text(TASKS + BILLING)
        create_orbit_database(url)
        copy_schema(project.database_url)
        project.manage("migrate")
        web = project.web()
        project.start("orbit").wait_until_ready()

        assert web("sys.modules['jobs.tasks'].bill_and_replay()") == ["FAILED", True, "Decimal('2.20')"]
