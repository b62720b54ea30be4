"""Holds a snapshot on PostgreSQL under a steady load, as a long `pg_dump` does, and checks that Orbit recovers.

`python -m tests.system.faults.held_snapshot --minutes 30` starts a private server, a node and a worker. Exits 1 if a
lease is lost, if the dashboard and the metrics do not name the snapshot, or if claims stay expensive after its release.
Recovery is judged by the pages that a claim reads and by the backlog, since timings depend on the machine's other work.
"""

import argparse
import contextlib
import itertools
import os
import re
import signal
import sys
import time
from dataclasses import dataclass

import httpx2

from tests.support import engine
from tests.support.api import Api, task_request
from tests.support.metrics_token import SCRAPER
from tests.support.programs import program_source
from tests.support.python import PythonProcess
from tests.support.server import ROOT, ServerProcess, bootstrap, manage
from tests.support.waiting import eventually
from tests.system.faults.auditor import Database, audit
from tests.system.faults.postgres_instance import Instance, new_instance
from tests.system.faults.stage import current_commit

HOLDER = "nightly-report"
SLOTS = 10
BASELINE_PERIODS = 2
RECOVERY_SECONDS_MAX = 600
REPORTED_AFTER_MINUTES = 7  # Orbit reports after five, and its metrics lag
BACKLOG_SECONDS_MAX = 3
EXTRA_PAGES_MAX = 20  # per claim; indexes get deeper, and vacuum leaves a few thousand old rows for its next run
TASKS = "SELECT COUNT(*) FILTER (WHERE state = 'SUCCEEDED'), COUNT(*) FILTER (WHERE state = 'READY') FROM orbit_task"
LOST = "SELECT COUNT(*) FROM orbit_attempt WHERE state = 'LOST'"
PAGES = (
    "SELECT SUM(shared_blks_hit + shared_blks_read), SUM(calls) FROM public.pg_stat_statements"
    " WHERE userid <> current_user::regrole"
)
CLAIM = "query LIKE '%SELECT tier, dispatch_at%'"
PRINT_DASHBOARD = program_source(__file__, "held_snapshot_print_dashboard")


@dataclass(frozen=True)
class Period:
    submitted: int
    finished: int
    backlog: int
    pages_per_claim: float  # to find the next tasks
    reported_age: float


class Load:
    """A batch of empty tasks each second, and in each period one task that lasts long enough to need renewals."""

    def __init__(self, api: Api, database: Database, *, rate: int, seconds: int) -> None:
        self._api, self._database, self.rate, self.seconds = api, database, rate, seconds
        self._queue_id = str(api.make_queue(name="steady")["queue_id"])
        self._keys, self._finished, self._began = itertools.count(), 0, time.monotonic()
        self.refusals = 0

    def run_period(self, phase: str) -> Period:
        self._database.rows("SELECT public.pg_stat_statements_reset()")
        begin = time.monotonic()
        submitted = self._submit(1, seconds=self.seconds)
        for second in range(1, self.seconds + 1):
            submitted += self._submit(self.rate)
            time.sleep(max(0, begin + second - time.monotonic()))
        [(finished, backlog)] = self._database.rows(TASKS)
        [(pages, claims)] = self._database.rows(f"{PAGES} AND {CLAIM}")
        assert claims, "no claim was seen in a whole period"
        period = Period(submitted, finished - self._finished, backlog, float(pages / claims), self._reported_age())
        self._finished, now = finished, time.monotonic()
        print(
            f"{(now - self._began) / 60:5.1f} min {phase:8} {period.finished / (now - begin):5.1f} tasks/s,"
            f" backlog {backlog}, {period.pages_per_claim:.0f} pages per claim,"
            f" {self._database.value(PAGES) / max(1, period.finished):.0f} per task in all,"
            f" {self._database.value(LOST)} leases lost, reported age {period.reported_age:.0f} s,"
            f" load average {os.getloadavg()[0]:.1f}",
            flush=True,
        )
        return period

    def _submit(self, count: int, **payload: int) -> int:
        task = task_request(self._queue_id, handler="bench.noop", payload={"sent": 0, **payload})
        items = [{"idempotency_key": str(next(self._keys)), "task": task} for _ in range(count)]
        while (answer := self._api.post("/v1/tasks:batch", {"items": items})).status == 503:
            self.refusals += 1
            time.sleep(1)
        answer.expect(200)
        return count

    def _reported_age(self) -> float:
        metrics = httpx2.get(f"{self._api.url}/metrics", headers=SCRAPER, trust_env=False, timeout=60).text
        found = re.search(r'orbit_needs_person_oldest_seconds\{kind="old_snapshots"\} (\S+)', metrics)
        return float(found[1]) if found else 0


def hold_and_release(server: Instance, load: Load, minutes: float) -> list[str]:
    """Returns what went wrong."""
    faults = []
    usual_pages = max(load.run_period("before").pages_per_claim for _ in range(BASELINE_PERIODS))
    with server.admin("orbit") as holder, holder.snapshot():  # another user, whose activity Orbit cannot see in full
        holder.rows(f"SELECT set_config('application_name', '{HOLDER}', false)")
        end = time.monotonic() + minutes * 60
        last = load.run_period("held")
        while time.monotonic() < end:
            last = load.run_period("held")
        is_named = _dashboard_names_holder(server)
    if minutes >= REPORTED_AFTER_MINUTES and not (is_named and last.reported_age):
        faults.append("the dashboard or the metrics did not report the snapshot")
    released_at = time.monotonic()
    while not _has_recovered(load.run_period("released"), usual_pages, load.rate):
        if time.monotonic() > released_at + RECOVERY_SECONDS_MAX:
            return [*faults, f"no recovery within {RECOVERY_SECONDS_MAX} s"]
    print(f"recovered within {time.monotonic() - released_at:.0f} s")
    if _dashboard_names_holder(server):
        faults.append("the dashboard still reports the snapshot")
    return faults


def _has_recovered(period: Period, usual_pages: float, rate: int) -> bool:
    behind = max(period.backlog, period.submitted - period.finished)
    is_cheap = period.pages_per_claim <= usual_pages + EXTRA_PAGES_MAX
    return is_cheap and behind <= BACKLOG_SECONDS_MAX * rate and not period.reported_age


def _dashboard_names_holder(server: Instance) -> bool:
    named = re.search(f">([^<>]*{HOLDER}[^<>]*)<", manage(server.url, "shell", "-c", PRINT_DASHBOARD).stdout)
    print(f"the dashboard names: {named[1] if named else 'no snapshot'}", flush=True)
    return named is not None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=30, help="how long to hold the snapshot")
    parser.add_argument("--rate", type=int, default=10, help="tasks per second")
    parser.add_argument("--period", type=int, default=60, help="seconds between two measurements")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(new_instance("shared_preload_libraries = pg_stat_statements"))
        database = stack.enter_context(server.admin("orbit"))
        print(f"commit {current_commit()}, PostgreSQL {database.value('SHOW server_version')}", flush=True)
        database.rows("CREATE EXTENSION pg_stat_statements SCHEMA public")
        manage(server.url, "migrate", "--verbosity", "0")
        tenant = bootstrap(server.url, application="steady", namespace="one")
        node = stack.enter_context(ServerProcess(server.url, ORBIT_DATABASE_CONNECTIONS="6"))
        api = stack.enter_context(Api(node.url, tenant.token))
        load = Load(api, database, rate=options.rate, seconds=options.period)
        environ = {"ORBIT_URL": node.url, "ORBIT_CREDENTIALS_FILE": str(tenant.path)}
        arguments = ["-m", "bench.worker", "steady", str(SLOTS), os.devnull, "0"]
        log = engine.directory() / "worker.log"
        stack.callback(PythonProcess(arguments, env=environ, cwd=ROOT, stdout=log, stderr=log).kill)
        eventually(lambda: database.rows("SELECT 1 FROM orbit_worker_session"), describe=log.read_text)

        faults = hold_and_release(server, load, options.minutes)

        unfinished = "SELECT 1 FROM orbit_task WHERE state IN ('READY', 'RESERVED', 'RUNNING') LIMIT 1"
        eventually(lambda: not database.rows(unfinished), RECOVERY_SECONDS_MAX)
        faults += audit(database, [])
        if lost := database.value(LOST):
            faults.append(f"{lost} leases were lost")
        print(f"{database.value(TASKS):,} tasks succeeded; {load.refusals} requests were answered with 503")
    print(f"{len(faults)} broken promises", *faults, sep="\n  ")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
