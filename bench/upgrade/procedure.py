"""The steps of the benchmark: install the release, migrate under load, and run both versions together."""

import itertools
import json
import re
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.upgrade import stored_tasks
from bench.upgrade.load import QUEUE, Load
from tests.releases.archive import unpack
from tests.support.databases import connect
from tools.node import Node, bootstrap_command, manage
from tools.steps import LOGS, ROOT, StepFailed, emptied

BASELINE_SECONDS = 10.0
RUNS_MIN = 50  # by each worker, before a phase counts as under way
WAIT_SECONDS_MAX = 300.0
HELP = "python -m bench.upgrade --help"
LOG = LOGS / "upgrade-commands.txt"


@dataclass(frozen=True)
class Version:
    """The code in `checkout`, on the database at `url`."""

    name: str
    checkout: Path
    url: str

    @property
    def _settings(self) -> dict[str, str]:
        return {
            "ORBIT_DATABASE_URL": self.url,
            "ORBIT_SECRET_KEY": "a-long-key-that-only-benchmarks-ever-use",
            "ORBIT_LOG_FORMAT": "json",
            "ORBIT_LOG_LEVEL": "WARNING",
        }

    def manage(self, *arguments: str) -> str:
        return manage(self._settings, *arguments, log=LOG, command=(sys.executable, "manage.py"), folder=self.checkout)

    def node(self) -> Node:
        command = (sys.executable, "manage.py")
        return Node(self._settings, log_name=f"upgrade-{self.name}-node.txt", command=command, folder=self.checkout)


def run(url: str, release: str, tasks: int) -> Counter[str]:
    """Prints the figures, and returns the errors."""
    emptied(LOG)
    with tempfile.TemporaryDirectory(prefix="orbit-bench-") as folder, closing(connect(url)) as connection:
        cursor = connection.cursor()
        old, new = Version("old", unpack(release, Path(folder) / release), url), Version("new", ROOT, url)
        credentials = Path(folder) / "credentials.json"
        queue_id = _install(old, cursor, credentials, tasks)
        print(f"Release {release} with {tasks:,} tasks, on {connection.get_server_info()}", flush=True)

        with old.node() as old_node, Load(old.name, old_node.url, old.checkout, credentials) as old_load:
            phases = _migrate(new, old_load)
            with new.node() as new_node, Load(new.name, new_node.url, new.checkout, credentials) as new_load:
                _run_together(old_load, new_load)
                _wait("the queue was not drained", lambda: _unfinished(cursor, queue_id) == 0)

        cursor.execute("SELECT state, attempts, finished_at FROM orbit_task WHERE queue_id = %s", [queue_id])
        rows = cursor.fetchall()
    finished_at = [microseconds / 1e6 for _, _, microseconds in rows]
    for phase, (begin, end) in phases.items():
        accepted, finished = (_longest_gap(times, begin, end) for times in (old_load.accepted_at, finished_at))
        print(f"Longest gap {phase}: {accepted:.2f} s between accepted tasks, {finished:.2f} s between finished tasks")

    errors = old_load.errors + new_load.errors + _logged_problems(old_node) + _logged_problems(new_node)
    errors.update(
        f"a task is {state} after {attempts} attempts"
        for state, attempts, _ in rows
        if (state, attempts) != ("SUCCEEDED", 1)
    )
    if missing := max(0, len(old_load.accepted_at) + len(new_load.accepted_at) - len(rows)):
        errors["an accepted task is missing"] = missing
    return errors


def _install(old: Version, cursor: Any, credentials: Path, tasks: int) -> str:
    """Creates the release's schema, a tenant and the stored tasks. Returns the id of the queue for the load."""
    if cursor.execute("SHOW TABLES"):
        raise StepFailed("the database must be empty, but it has tables", next_command=HELP)
    old.manage("migrate")
    old.manage(*bootstrap_command("upgrade", credentials), f"--queue={QUEUE}", "--queue=stored")
    tenant = json.loads(credentials.read_text())
    stored_tasks.fill(cursor, tenant, "stored", tasks)
    return str(tenant["queues"][QUEUE])


def _migrate(new: Version, load: Load) -> dict[str, tuple[float, float]]:
    """Runs `migrate` after a period without it. Returns when each of the two phases began and ended."""
    _wait("the old worker ran no tasks", lambda: load.runs() >= RUNS_MIN)
    baseline_at = time.time()
    time.sleep(BASELINE_SECONDS)
    began_at = time.time()
    output = new.manage("migrate", "--verbosity=2", "--no-color")
    ended_at = time.time()
    for name, seconds in re.findall(r"Applying (\S+)\.\.\. OK \(([\d.]+)s\)", output):
        print(f"  {name}: {float(seconds):.2f} s")
    print(f"migrate took {ended_at - began_at:.1f} s, including startup", flush=True)
    return {"before migrate": (baseline_at, began_at), "during migrate": (began_at, ended_at)}


def _run_together(old: Load, new: Load) -> None:
    before = old.runs()
    _wait("a node finished no tasks after migrate", lambda: min(old.runs() - before, new.runs()) >= RUNS_MIN)
    old.stop_client()
    new.stop_client()
    print(f"After migrate, the old node's worker ran {old.runs() - before} tasks, and the new node's ran {new.runs()}")


def _unfinished(cursor: Any, queue_id: str) -> int:
    parts = "SELECT COALESCE(SUM(p.unfinished), 0) FROM orbit_count_part p WHERE p.queue_id = q.queue_id"
    cursor.execute(f"SELECT unfinished + ({parts}) FROM orbit_queue q WHERE queue_id = %s", [queue_id])
    return int(cursor.fetchone()[0])


def _wait(failure: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise StepFailed(f"{failure} within {WAIT_SECONDS_MAX:.0f} s", next_command="ls var/logs/upgrade-*")
        time.sleep(0.2)


def _longest_gap(times: list[float], begin: float, end: float) -> float:
    """The longest time between two neighbors, among the gaps that overlap the period."""
    return max(
        later - earlier for earlier, later in itertools.pairwise(sorted(times)) if later > begin and earlier < end
    )


def _logged_problems(node: Node) -> Counter[str]:
    entries = (json.loads(line) for line in node.log.read_text().splitlines() if line.startswith("{"))
    return Counter(f"{node.log.name} has {entry['level']} {entry['event']}" for entry in entries)
