"""With a real worker, nothing with its key starts beside a task that ignores a time limit or a cancel."""

from contextlib import ExitStack

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.node_project import FAST_SCANS, TASKS, create_orbit_database, project_on

STUBBORN = program_source(__file__, "sequence_overlaps_stubborn")
RETURNING = ["expires", "expires_once", "timeout", "timeout_once", "async_expires", "async_timeout"]


@pytest.mark.slow
@pytest.mark.database
@pytest.mark.each_engine
@pytest.mark.parametrize("key", ["sequence_key", "resource_key"])
def test_the_next_task_and_the_retry_wait_until_the_code_has_stopped(tmp_path, key):
    with ExitStack() as stack:
        url = stack.enter_context(private_database("overlaps"))
        project = project_on(url, tmp_path, stack)
        short = {"ORBIT_LEASE_MS": 4000, "ORBIT_RESERVATION_MS": 3000, "ORBIT_FINISH_GRACE_MS": 1000}
        project.node["SETTINGS"] = FAST_SCANS | short
        create_orbit_database(url)
        copy_schema(project.database_url)
        (tmp_path / "jobs/tasks.py").write_text(TASKS + STUBBORN)
        project.manage("migrate")
        project.start("only", "orbit", "--concurrency", "12").wait_until_ready()
        # On SQLite, a transaction that hangs would block the whole project.
        names = [*RETURNING, "canceled", "process", "async_thread", *([] if url.startswith("sqlite") else ["atomic"])]

        outcomes = project.web()(f"sys.modules['jobs.tasks'].run({names}, {key!r})")

    orders = {name: (tmp_path / f"{name}.order").read_text().split() for name in names}
    assert orders == {name: ["start", "end", "next"] for name in names} | {"process": ["start", "next"]}
    assert {name: outcomes[name] for name in RETURNING} == {name: [True, "SUCCEEDED"] for name in RETURNING}
    assert outcomes["process"] == [False, "EXPIRED"]
    assert outcomes["async_thread"] == [True, "FAILED"]
    if "atomic" in names:
        assert outcomes["atomic"] == [True, "SUCCEEDED"]
    assert not (tmp_path / "on_failure was called").exists()
