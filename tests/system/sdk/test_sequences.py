"""Sequences keep their order from the caller to the worker, in two copies of a project with `NODE`."""

from contextlib import ExitStack

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.node_project import TASKS, create_orbit_database, project_on

ORDERED = program_source(__file__, "sequences_ordered")


@pytest.mark.slow
@pytest.mark.database
@pytest.mark.each_engine
def test_retries_fairness_keys_and_a_replay_keep_the_order(tmp_path):
    with ExitStack() as stack:
        url = stack.enter_context(private_database("sequences"))
        project = project_on(url, tmp_path, stack)
        create_orbit_database(url)
        copy_schema(project.database_url)
        (tmp_path / "jobs/tasks.py").write_text(TASKS + ORDERED)
        project.manage("migrate")
        project.start("first").wait_until_ready()
        project.start("second").wait_until_ready()

        assert project.web()("sys.modules['jobs.tasks'].run()") == "SEQUENCE"

    orders = {path.stem: list(map(int, path.read_text().split())) for path in tmp_path.glob("*.order")}
    counts = {"kinds": 10, "fair": 80, "halted": 5, "children": 35}
    assert orders == {name: list(range(count)) for name, count in counts.items()} | {"skipped": [0, 1, 3, 4]}
