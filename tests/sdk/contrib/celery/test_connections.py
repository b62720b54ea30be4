"""What a Celery task costs the database with default settings, and which connections a child holds."""

import json
from contextlib import ExitStack

import pytest

from orbit_sdk.worker.running.processes import IDLE_SECONDS
from tests.support.programs import program_source
from tests.support.sdk.celery_project import PATIENT_WORKER, celery_project
from tests.support.sdk.node_project import SECONDS
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.database,
    pytest.mark.timeout(600),
    pytest.mark.postgresql_only("it reads the sessions of PostgreSQL"),
]
SETTINGS = """
CELERY_RESULT_BACKEND = None
if os.environ.get("POOL"):
    DATABASES["default"]["OPTIONS"] = {**DATABASES["default"]["OPTIONS"], "pool": True}
"""
TASKS = program_source(__file__, "connections_tasks")
CHILDREN, TIMES = 2, 10


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with ExitStack() as stack:
        folder = tmp_path_factory.mktemp("connections")
        yield celery_project(folder, stack, tasks=TASKS + PATIENT_WORKER, settings=SETTINGS)


@pytest.fixture(scope="module")
def web(project):
    return project.web()


@pytest.fixture(scope="module")
def environ():
    return {}


@pytest.fixture(scope="module")
def worker(project, web, environ):
    project.environ |= environ
    worker = project.start("worker", "orbit", "--processes", "1", "--concurrency", str(CHILDREN))
    worker.wait_until_ready()
    yield
    worker.process.terminate()
    worker.process.wait(SECONDS)
    assert "Traceback" not in worker.output()


@pytest.fixture
def run(project, web, worker, tmp_path):
    def run(expression: str, times: int = TIMES) -> list[dict]:
        file = project.folder / tmp_path.name
        assert web(f"send({file.name!r}, {expression!r}, {times})") is None
        eventually(lambda: file.exists() and file.read_text().count("\n") == times, SECONDS)
        return [json.loads(line) for line in file.read_text().splitlines()]

    return run


def test_two_children_never_share_a_session(run):
    first, second = run("meet(name)", CHILDREN)

    assert first["pid"] != second["pid"]
    assert first["session"] != second["session"]


def test_a_task_without_a_query_needs_two_statements_and_no_new_connection_or_pool(run):
    runs = run("None")

    connects_max = CHILDREN * (1 + (runs[-1]["at"] - runs[0]["at"]) // IDLE_SECONDS)  # A busy machine may idle a child.
    assert len({one["session"] for one in runs}) <= max(CHILDREN, connects_max)
    assert sum(one["has_pool"] for one in runs) <= max(CHILDREN, connects_max)
    assert max(one["statements"] for one in runs) <= 2


@pytest.mark.parametrize("mark", ["query(MARK)", "mark_through_driver()"])
def test_a_task_with_a_query_uses_one_session_that_no_later_task_sees(run, mark):
    runs = run(f"connection.connection.info.backend_pid, {mark}")

    assert [one["value"] for one in runs] == [[one["session"], "x"] for one in runs]


def test_idle_children_hold_no_connection(run, project):
    of_children = "SELECT pid FROM pg_stat_activity WHERE application_name = 'child' AND datname = current_database()"

    [only] = run("connection.connection.info.parameter_status('application_name')", 1)

    assert only["value"] == "child"
    assert eventually(lambda: not project.rows(of_children), SECONDS)
