"""The upstream as a process of its own, and the outside look at the database."""

import contextlib
import json
import subprocess
import sys
from collections import Counter
from collections.abc import Collection
from pathlib import Path
from typing import Any

import httpx2

from tests.support import databases
from tests.support.server import ROOT


def start_fake(module: str, *arguments: str) -> subprocess.Popen[str]:
    """One of `tools.lifecycle_fakes`; it ends when its input is closed."""
    command = [sys.executable, "-m", f"tools.lifecycle_fakes.{module}", *arguments]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT)


class UpstreamProcess:
    """The scripted upstream; its journal is what really happened there."""

    def __init__(self, journal: Path) -> None:
        self._process = start_fake("upstream", "--journal", str(journal))
        assert self._process.stdout is not None
        self.url = json.loads(self._process.stdout.readline())["url"]
        self._client = httpx2.Client(base_url=self.url, trust_env=False, timeout=10)

    def script(self, step: str, gid: int | str, *words: str) -> None:
        self._client.post("/control", json={step: {str(gid): list(words)}}).raise_for_status()

    def control(self) -> dict[str, Any]:
        return dict(self._client.get("/control").json())

    def stop(self) -> None:
        self._client.close()
        self._process.kill()
        self._process.communicate()


class Outside:
    """The database as an auditor sees it: plain SQL, no Orbit."""

    def __init__(self, database_url: str) -> None:
        self.url = database_url

    def rows(self, *statements: str) -> list[tuple[Any, ...]]:
        """Runs the statements; the rows of the last."""
        with contextlib.closing(databases.connect(self.url)) as connection:
            cursor = connection.cursor()
            for sql in statements:
                cursor.execute(sql)
            return [tuple(row) for row in cursor.fetchall()] if cursor.description else []

    def states(self) -> dict[int, str]:
        return dict(self.rows("SELECT gid, state FROM orbit_operation_intent"))

    def shown(self) -> dict[int, str]:
        return dict(self.rows("SELECT gid, status FROM orbit_lifecycle_task"))

    def assert_sound(self, upstream: Any, acknowledged: Collection[str] = ()) -> None:
        """What must hold whatever was killed when. `acknowledged`: the report ids that storage nodes were answered."""
        happened = upstream.control()
        submits = Counter(entry["operation_id"] for entry in happened["journal"] if entry["step"] == "submit")
        again = {operation: times for operation, times in submits.items() if times > 1}
        assert not again, f"submitted more than once: {again}"
        metered = Counter(row[0] for row in self.rows("SELECT operation_id FROM orbit_usage_entry"))
        assert all(times == 1 for times in metered.values())
        effects = {operation for done in happened["submissions"].values() for operation in done}
        intents = self.rows("SELECT gid, state, operation_id, task_id, owner_node_id FROM orbit_operation_intent")
        for gid, state, operation_id, task_id, owner in intents:
            assert (task_id is None) == (state == "DELETED"), (gid, state)
            if owner == "-":
                assert operation_id not in metered, f"gid {gid} is from before and metered"
            elif state in ("SUBMITTED", "DELETE_PENDING", "DELETED"):
                assert operation_id in metered, f"gid {gid} is {state} and not metered"
                assert operation_id in effects, f"gid {gid} is {state} and the upstream knows nothing of it"
            else:
                assert operation_id not in metered, f"gid {gid} is {state} and metered"
        rows = {row[0] for row in self.rows("SELECT task_id FROM orbit_lifecycle_task WHERE name <> 'old'")}
        assert rows == {task_id for *_, task_id, owner in intents if task_id is not None and owner != "-"}
        early = set(acknowledged) - {row[0] for row in self.rows("SELECT report_id FROM orbit_report_receipt")}
        assert not early, f"acknowledged before the commit: {early}"
        sums = self.rows(
            "SELECT w.quantity, COALESCE(SUM(u.quantity), 0) FROM orbit_weekly_usage w LEFT JOIN orbit_usage_entry u"
            " ON u.namespace_id = w.namespace_id AND u.requester = w.requester AND u.week = w.week"
            " GROUP BY w.usage_id, w.quantity"
        )
        assert all(total == counted for total, counted in sums)
