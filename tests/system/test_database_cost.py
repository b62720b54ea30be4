"""Upper bounds on the statements and commits of `manage.py orbit` with `NODE`, counted as in `make compare`."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from bench.compare.databases import PostgreSQL
from bench.compare.usage import Usage
from tests.support.fixtures import copy_schema
from tests.support.postgres import USER, private_postgres
from tests.support.programs import program_source
from tests.support.sdk.node_project import SECONDS, TASKS, Copy, project_on
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.database,
    pytest.mark.postgresql_only("only PostgreSQL counts the commits that write"),
    pytest.mark.timeout(900),
]

Counts = dict[str, float]

BOUNDS: Counts = {
    "idle statements per second": 25,
    "statements of a lone task": 50,  # with the polls that pause while idle
    "writing commits of a lone task": 6,  # One is the outbox's NOTIFY.
    "writing commits per task of a backlog": 0.7,  # It rises with the speed of the machine, because batches shrink.
}
MEASUREMENTS_MAX = 3
SETTLE_SECONDS = 2
IDLE_SECONDS = 10  # A shorter time would catch the jobs with this period only in some measurements.
LONE_TASKS, BACKLOG_TASKS = 12, 300
AFTERMATH_SECONDS = 0.3  # Work that follows a result is part of the task's cost.
SERVER_SETTINGS = ("shared_preload_libraries = pg_stat_statements", "wal_keep_size = 64MB", "autovacuum = off")
NAPS = program_source(__file__, "database_cost_naps")


@dataclass
class Installation:
    database: PostgreSQL
    worker: Copy
    web: Callable[[str], object]
    enqueued: int = 0

    def idle_and_lone_counts(self) -> Counts:
        time.sleep(SETTLE_SECONDS)
        idle = self.database.usage_during(lambda: time.sleep(IDLE_SECONDS))
        lone = self.usage_of([1] * LONE_TASKS).per_task(LONE_TASKS, idle)
        return {
            "idle statements per second": round(idle.per_second()["statements"]),
            "statements of a lone task": round(lone["statements"][0]),
            "writing commits of a lone task": round(lone["writing_commits"][0]),
        }

    def backlog_counts(self) -> Counts:
        commits = self.usage_of([BACKLOG_TASKS]).amounts["writing_commits"]
        return {"writing commits per task of a backlog": commits / BACKLOG_TASKS}

    def usage_of(self, batches: list[int]) -> Usage:
        return self.database.usage_during(lambda: [self.run(tasks) for tasks in batches])

    def run(self, tasks: int) -> None:
        self.web(f"sys.modules['jobs.tasks'].enqueue_naps({tasks})")
        self.enqueued += tasks
        succeeded = "SELECT COUNT(*) FROM orbit.orbit_task WHERE state = 'SUCCEEDED'"
        eventually(lambda: self.database.number(succeeded) == self.enqueued, SECONDS, describe=self.worker.output)
        time.sleep(AFTERMATH_SECONDS)


@pytest.fixture
def installation(tmp_path: Path) -> Iterator[Installation]:
    """It has its own PostgreSQL, because the counters cover a whole server."""
    with private_postgres(*SERVER_SETTINGS) as server, ExitStack() as stack:
        database = stack.enter_context(closing(PostgreSQL(server.port, "shop")))
        database.create()
        url = f"postgresql://{USER}@127.0.0.1:{server.port}/{database.name}"
        copy_schema(url)
        project = project_on(url, tmp_path, stack)
        (tmp_path / "jobs/tasks.py").write_text(TASKS + NAPS)
        project.manage("migrate")
        worker = project.start("worker", "orbit", "--concurrency", "10")
        worker.wait_until_ready()
        yield Installation(database, worker, project.web())


def excess_of(measure: Callable[[], Counts]) -> Counts:
    """Return the counts that exceed their bounds every time. A stall or a rare job can raise a single measurement."""
    excess = BOUNDS
    for _ in range(MEASUREMENTS_MAX):
        counts = measure()
        print(counts)  # `pytest -rP` shows the counts of a run that passes.
        excess = {name: count for name, count in counts.items() if name in excess and count > BOUNDS[name]}
        if not excess:
            break
    return excess


def test_idling_a_lone_task_and_a_backlog_stay_within_their_statements_and_commits(installation: Installation) -> None:
    installation.run(20)  # This opens the connections and fills the caches.

    excess = excess_of(installation.idle_and_lone_counts) | excess_of(installation.backlog_counts)

    assert not excess, f"Too many: {excess}"
