"""Tries a cluster of database servers: units against another writer, and submits while the writer moves.

    python -m tests.faults.clusters units --database mysql://…server-1/orbit --other mysql://…server-2/orbit
    python -m tests.faults.clusters moves --database mysql://…writer/orbit --credentials FILE --move COMMAND

Tells what it found and exits 1 on a broken promise. What came out: `docs/internals/decisions/clusters.md`.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from tests.faults.auditor import ENDS, Database, History, audit
from tests.faults.parties import StubbornWorker, submit_until_known, task
from tests.support.api import Api

THREADS = 4
SHARED = 0  # the row that everybody writes; each thread has one of its own besides
ADD = "UPDATE trial_rows SET x = x + 1 WHERE id = %s"
BEFORE_SECONDS = 6.0


def units(options: argparse.Namespace) -> list[str]:
    """Units of two packets on one server, while another server writes the row that they write first."""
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
        f"{committed.total() - committed[SHARED]} units committed, {committed[SHARED]} writes beside; {dict(refused)}"
    )
    return [
        f"row {row}: {found[row]} changes, {count} committed" for row, count in expected.items() if found[row] != count
    ]


def moves(options: argparse.Namespace) -> list[str]:
    """Clients that repeat a key until it is answered and one worker, while a command moves the writer."""
    import MySQLdb

    credentials = json.loads(options.credentials.read_text())
    url = options.url or credentials["url"]
    queue_id, token = credentials["queues"]["work"], credentials["token"]
    directory = Path(tempfile.mkdtemp())
    run, accepted_at = f"{time.time():.0f}", [time.monotonic()]
    numbers, ended = iter(range(10**9)), threading.Event()

    def client(api: Api, history: History) -> None:
        number = next(numbers)
        submit_until_known(api, f"{run}-{number}", task(queue_id, number), history, lambda: time.sleep(0.1))
        accepted_at.append(time.monotonic())
        time.sleep(0.1)

    def is_done() -> bool:
        if not ended.is_set():
            return False
        try:
            database = Database(options.database)
            left = database.rows(f"SELECT COUNT(*) FROM orbit_task WHERE state NOT IN {(*ENDS, 'UNKNOWN')}")
        except MySQLdb.Error:  # the writer moves
            return False
        database.close()
        return left == [(0,)]

    worker = StubbornWorker(
        url.replace("http", "ws", 1), token, queue_id, History(directory / "worker"),
        lambda: time.sleep(0.5), patience_seconds=options.seconds + 600,
    )  # fmt: skip
    working = threading.Thread(target=worker.work_until, args=[is_done])
    working.start()
    mover = threading.Timer(BEFORE_SECONDS, subprocess.run, [options.move], {"shell": True, "check": True})
    mover.start()
    clients = [(Api(url, token), History(directory / f"client-{number}")) for number in range(THREADS)]
    _during(options.seconds, [lambda one=one: client(*one) for one in clients])
    ended.set()
    working.join()
    times = sorted(accepted_at)
    gap = max(later - earlier for earlier, later in zip(times, times[1:], strict=False))
    print(f"{len(times) - 1} tasks accepted, longest time without an acceptance {gap:.1f} s")
    return audit(Database(options.database), History.read(directory.iterdir()))


def _during(seconds: float, actions: list[Callable[[], None]]) -> None:
    """Each action again and again, in a thread of its own."""
    ends_at = time.monotonic() + seconds

    def repeat(action: Callable[[], None]) -> None:
        while time.monotonic() < ends_at:
            action()

    threads = [threading.Thread(target=repeat, args=[action]) for action in actions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trial", choices=["units", "moves"])
    parser.add_argument("--database", required=True)
    parser.add_argument("--other", help="another server of the cluster, for `units`")
    parser.add_argument("--url", help="of the nodes, if it is not that of the credentials")
    parser.add_argument("--credentials", type=Path, help="what `orbit_bootstrap --worker-access` wrote, for `moves`")
    parser.add_argument("--move", help="a command that moves the writer, for `moves`")
    parser.add_argument("--seconds", type=float, default=45)
    options = parser.parse_args()
    faults = units(options) if options.trial == "units" else moves(options)
    print("\n".join(faults) or "every promise was kept")
    return bool(faults)


if __name__ == "__main__":
    sys.exit(main())
