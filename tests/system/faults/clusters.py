"""Tests a database cluster: transactions under conflicting writes (`units`), and a failover under load (`moves`).

    python -m tests.system.faults.clusters units --database mysql://…server-1/orbit --other mysql://…server-2/orbit
    python -m tests.system.faults.clusters moves --database mysql://…writer/orbit --credentials FILE --move COMMAND

Exits with status 1 if a guarantee was violated. `docs/internals/testing.md` describes the setup.
"""

import argparse
import itertools
import json
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from tests.support.api import Api
from tests.system.faults import keyed_load
from tests.system.faults.audit_bursts import audit_bursts
from tests.system.faults.audit_keys import audit_key_rows
from tests.system.faults.auditor import ENDS, Database, History, audit
from tests.system.faults.parties import StubbornWorker, submit_until_known, task

THREADS = 4
WORKERS = 2
SHARED = 0  # the row that every thread writes, in addition to its own
ADD = "UPDATE trial_rows SET x = x + 1 WHERE id = %s"
BEFORE_SECONDS = 6.0  # of load, before the writer is moved
LIMITED_KEY = "one at a time"


def units(options: argparse.Namespace) -> list[str]:
    """Runs transactions of two packets on one server, while another server updates the row that they update first."""
    os.environ |= {"ORBIT_DATABASE_URL": options.database, "ORBIT_DEBUG": "1"}
    os.environ["DJANGO_SETTINGS_MODULE"] = "orbit_project.settings"
    import django
    import MySQLdb
    from django.db import OperationalError

    django.setup()
    from tasks_app.databases.transactions import Tx, run_transaction

    here = Database(options.database)
    here.rows("DROP TABLE IF EXISTS trial_rows")
    here.rows("CREATE TABLE trial_rows (id INT PRIMARY KEY, x INT NOT NULL) ENGINE=InnoDB")
    here.rows("INSERT INTO trial_rows VALUES " + ", ".join(f"({number}, 0)" for number in range(THREADS + 1)))
    time.sleep(1)  # until the other server has the table
    committed, refused = Counter[int](), Counter[str]()

    def write(number: int) -> None:
        def run(tx: Tx) -> None:
            tx.queries(("SELECT x FROM trial_rows WHERE id = %s FOR UPDATE", [number]), ("SELECT 1", []))
            tx.script([(ADD, [SHARED]), *[("DO 0", [])] * 40, (ADD, [number])])

        try:
            run_transaction(run)
        except OperationalError:
            refused["here"] += 1
        else:
            committed[number] += 1

    def disturb(there: Database) -> None:
        try:
            there.rows(ADD % SHARED)
        except MySQLdb.Error:
            refused["there"] += 1
        else:
            committed[SHARED] += 1
        time.sleep(0.004)

    other = Database(options.other)
    _during(options.seconds, [*(lambda n=n: write(n) for n in range(1, THREADS + 1)), lambda: disturb(other)])
    expected = {number: committed[number] for number in range(1, THREADS + 1)} | {SHARED: committed.total()}
    found = dict(here.rows("SELECT id, x FROM trial_rows"))
    print(
        f"Committed {committed.total() - committed[SHARED]} transactions and {committed[SHARED]} conflicting writes;"
        f" {refused['here']} transactions and {refused['there']} conflicting writes failed"
    )
    return [
        f"row {row}: {found[row]} changes, {count} committed" for row, count in expected.items() if found[row] != count
    ]


def moves(options: argparse.Namespace) -> list[str]:
    """Runs clients and workers while a command moves the writer. Clients retry each submit until it is answered."""
    credentials = json.loads(options.credentials.read_text())
    url = options.url or credentials["url"]
    queue_id, token = credentials["queues"]["work"], credentials["token"]
    Api(url, token).post(f"/v1/queues/{queue_id}/keys", {"key": LIMITED_KEY, "max_running": 1}).expect(200)
    directory = Path(tempfile.mkdtemp())
    run, accepted_at, durations = f"{time.time():.0f}", [time.monotonic()], []
    numbers, ended = itertools.count(), threading.Event()

    def client(api: Api, history: History) -> None:
        number, began_at = next(numbers), time.monotonic()
        body = task(queue_id, number, **_keys(number))
        submit_until_known(api, f"{run}-{number}", body, history, lambda: time.sleep(0.1))
        accepted_at.append(time.monotonic())
        durations.append(time.monotonic() - began_at)
        time.sleep(0.1)

    def work(number: int) -> None:
        worker = StubbornWorker(
            url.replace("http", "ws", 1), token, queue_id, History(directory / f"worker-{number}"),
            lambda: time.sleep(0.5), patience_seconds=options.seconds + 600,
        )  # fmt: skip
        worker.work_until(lambda: ended.is_set() and _is_drained(options.database))

    def move() -> None:
        time.sleep(BEFORE_SECONDS)
        subprocess.run(options.move, shell=True, check=True)  # noqa: S602 - the tester's own command

    clients = [partial(client, Api(url, token), History(directory / f"client-{number}")) for number in range(THREADS)]
    with ThreadPoolExecutor(WORKERS + 1) as pool:
        background = [pool.submit(move), *(pool.submit(work, number) for number in range(WORKERS))]
        try:
            _during(options.seconds, clients)
        finally:
            ended.set()
    for future in background:
        future.result()

    gap = max(later - earlier for earlier, later in itertools.pairwise(sorted(accepted_at)))
    print(f"{len(durations)} tasks accepted; none for {gap:.1f} s; the slowest submit took {max(durations):.1f} s")
    history = History.read(directory.iterdir())
    with Database(options.database) as database:
        bursts = audit_bursts(database, history)
        print(f"The database has {bursts.counts['replaced tasks']} tasks that a debounced task replaced")
        return audit(database, history) + bursts.faults + audit_key_rows(database) + _limit_held(database)


def _keys(number: int) -> dict[str, Any]:
    """Of six tasks, one has no fairness key, one has the limited key, and two of the other four are debounced."""
    dice = random.Random(number)
    customer = {"fairness_key": keyed_load.customer(dice)}
    debounced = customer | keyed_load.debounced(dice)
    return [{}, {"fairness_key": LIMITED_KEY}, customer, customer, debounced, debounced][number % 6]


def _is_drained(url: str) -> bool:
    import MySQLdb

    try:
        with Database(url) as database:
            return not database.value(f"SELECT COUNT(*) FROM orbit_task WHERE state NOT IN {(*ENDS, 'UNKNOWN')}")
    except MySQLdb.Error:  # the writer is moving
        return False


def _limit_held(database: Database) -> list[str]:
    """No two attempts of the limited key overlap. Lost attempts are ignored: a sweep ends them after their lease."""
    attempts = database.rows(
        "SELECT a.task_id, a.started_at, a.finished_at FROM orbit_attempt a JOIN orbit_task t ON t.task_id = a.task_id"
        f" WHERE t.fairness_key = '{LIMITED_KEY}' AND a.state = 'SUCCEEDED' ORDER BY a.started_at"
    )
    print(f"The database has {len(attempts)} successful attempts of the key with a limit of 1")
    return [
        f"task {later} started while task {earlier} held the only slot of its key"
        for (earlier, _, finished_at), (later, started_at, _) in itertools.pairwise(attempts)
        if started_at < finished_at
    ]


def _during(seconds: float, actions: Sequence[Callable[[], None]]) -> None:
    """Repeats each action in its own thread for that long."""
    ends_at = time.monotonic() + seconds

    def repeat(action: Callable[[], None]) -> None:
        while time.monotonic() < ends_at:
            action()

    with ThreadPoolExecutor(len(actions)) as pool:
        list(pool.map(repeat, actions))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trial", choices=["units", "moves"])
    parser.add_argument(
        "--database", required=True, help="one server for `units`, and the writer's address for `moves`"
    )
    parser.add_argument("--other", help="another server of the cluster, for `units`")
    parser.add_argument("--url", help="the nodes' URL (default: the URL in the credentials file)")
    parser.add_argument("--credentials", type=Path, help="the file from `orbit_bootstrap --worker-access`, for `moves`")
    parser.add_argument("--move", help="a shell command that moves the writer, for `moves`")
    parser.add_argument("--seconds", type=float, default=45, help="how long the load runs (default: 45)")
    options = parser.parse_args()
    faults = units(options) if options.trial == "units" else moves(options)
    print("\n".join(faults) or "Every guarantee held")
    return bool(faults)


if __name__ == "__main__":
    sys.exit(main())
