"""The steps of the benchmark: run the release, stop it, migrate, and run the current code."""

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

RUNS_MIN = 50  # by each worker, before its node stops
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
            _serve(old_load, cursor, queue_id)
        _migrate(new)
        with new.node() as new_node, Load(new.name, new_node.url, new.checkout, credentials) as new_load:
            _serve(new_load, cursor, queue_id)

        cursor.execute("SELECT state, attempts FROM orbit_task WHERE queue_id = %s", [queue_id])
        rows = cursor.fetchall()

    errors = old_load.errors + new_load.errors + _logged_problems(old_node) + _logged_problems(new_node)
    errors.update(
        f"a task is {state} after {attempts} attempts"
        for state, attempts in rows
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


def _serve(load: Load, cursor: Any, queue_id: str) -> None:
    _wait("a worker ran no tasks", lambda: load.runs() >= RUNS_MIN)
    load.stop_client()
    _wait("the queue was not drained", lambda: _unfinished(cursor, queue_id) == 0)


def _migrate(new: Version) -> None:
    began_at = time.monotonic()
    output = new.manage("migrate", "--verbosity=2", "--no-color")
    for name, seconds in re.findall(r"Applying (\S+)\.\.\. OK \(([\d.]+)s\)", output):
        print(f"  {name}: {float(seconds):.2f} s")
    print(f"migrate took {time.monotonic() - began_at:.1f} s, including startup", flush=True)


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


def _logged_problems(node: Node) -> Counter[str]:
    entries = (json.loads(line) for line in node.log.read_text().splitlines() if line.startswith("{"))
    return Counter(f"{node.log.name} has {entry['level']} {entry['event']}" for entry in entries)
