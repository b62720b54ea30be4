"""Runs the commands of "Practice with example data", and does what the page suggests."""

import re
from pathlib import Path

import pytest

from orbit_sdk import OrbitClient
from tests.support.sdk.node_project import SECONDS
from tests.support.server import ROOT, free_port
from tests.system.test_readme import clone, terminal, wait_for_output  # noqa: F401 (a fixture)

PAGE = (ROOT / "docs/production/admin-site.md").read_text()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.sqlite_only("is what the page uses")
def test_a_worker_connects_a_workflow_waits_and_maintenance_runs(clone: Path) -> None:  # noqa: F811
    address = f"127.0.0.1:{free_port()}"
    section = PAGE.split("\n## Practice with example data\n")[1].split("\n## ")[0]
    section = section.replace("127.0.0.1:8080", address).replace("/tmp/", f"{clone}/")
    serve, work = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    server_log, worker_log = clone / "server.txt", clone / "worker.txt"
    with terminal(clone, server_log, ORBIT_HTTP_ADDR=address) as first, terminal(clone, worker_log) as second:
        first.stdin.write(serve.replace("orbit_example_week", "orbit_example_week --tasks 2000"))
        wait_for_output(first, server_log, "ready on")
        second.stdin.write(work)
        wait_for_output(second, worker_log, "waits for signal approved")
        with OrbitClient.from_credentials_file(clone / "example.json", url=f"http://{address}") as orbit:
            [workflow] = orbit.list_tasks(tag="practice", handler="invoice.approve")
            orbit.signal_task("approval", workflow.task_id, "approved")
            assert orbit.wait_task(workflow.task_id, timeout=SECONDS).result == "done"

            assert list(orbit.list_tasks(tag="customer:2", states=["SUCCEEDED"]))
            failed = next(iter(orbit.list_tasks(queue="ledger", states=["FAILED", "CANCELED", "EXPIRED"])))
            replay = orbit.replay_task("again", failed.task_id)
            assert orbit.wait_task(replay.task_id, timeout=SECONDS).result == "done"

    assert "maintenance" in re.findall(r"roles\W+(.*)", server_log.read_text())[0]  # It runs the bulk actions.
    assert "loop failed" not in server_log.read_text()
