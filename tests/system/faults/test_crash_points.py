"""kill -9 of the node at every commit boundary of accept, claim, start and finish: nothing is lost, nothing is doubled.

One load runs on through all deaths: whoever brings the node back arms the next point. The client repeats its requests,
the worker comes back with its session, and the auditor joins what both were told with the rows.
"""

from pathlib import Path

import pytest

from tests.support.api import Api
from tests.support.fixtures import Site
from tests.support.serving.crashing_node import RETRY, Mortal
from tests.support.waiting import eventually
from tests.system.faults.auditor import ENDS, Database, History, audit, slots_were_free, starts_with_a_finish
from tests.system.faults.parties import StubbornWorker, submit_batch_until_known, submit_until_known, task

pytestmark = [pytest.mark.each_engine, pytest.mark.slow, pytest.mark.timeout(600)]

UNFINISHED = f"SELECT COUNT(*) FROM orbit_task WHERE state NOT IN {ENDS}"
KEYS: list[dict[str, str]] = [{"fairness_key": "a"}, {"fairness_key": "b"}, {}]


def around_the_commits_of(*verbs: str) -> list[str]:
    return [f"{verb}.{boundary}" for verb in verbs for boundary in ("before_commit", "committed")]


@pytest.mark.parametrize(
    ("points", "at_once"),
    [
        # The second pair of acceptances is met by a batch.
        (around_the_commits_of("accept", "claim", "start", "finish", "accept"), False),
        # Claimed and started in one transaction, and the node dies before or after its worker hears of it.
        (around_the_commits_of("claim", "finish"), True),
    ],
    ids=["step by step", "started by the claim"],
)
def test_a_kill_at_a_commit_boundary_loses_nothing_and_doubles_nothing(
    fresh_site: Site, tmp_path: Path, points: list[str], at_once: bool
) -> None:
    node = Mortal(fresh_site, points)
    paths = [tmp_path / "client", tmp_path / "worker"]
    client, worker_history = History(paths[0]), History(paths[1])
    database = Database(fresh_site.database_url)

    def is_done() -> bool:
        return not database.value(UNFINISHED)

    with Api(node.server.url, fresh_site.aged.token) as api:
        queue_id = str(api.make_queue()["queue_id"])
        worker = StubbornWorker(
            node.server.websocket_url, fresh_site.aged.token, queue_id, worker_history, node.revive, at_once=at_once
        )
        for number in range(3):
            body = task(queue_id, number, retry=RETRY, **KEYS[number])
            submit_until_known(api, f"one-{number}", body, client, node.revive)
        worker.work_until(is_done)
        batch = [(f"many-{number}", task(queue_id, number, retry=RETRY, **KEYS[number % 3])) for number in range(4)]
        submit_batch_until_known(api, batch, client, node.revive)
        worker.work_until(is_done)
    node.revive()
    assert node.armed is None, f"{node.armed} was not passed"
    # Maintenance that overlaps the last claim can restore a key's row, and removes it in its next step.
    eventually(lambda: database.rows("SELECT fairness_key FROM orbit_key_backlog") == [])
    assert node.server.stop() == 0
    assert audit(database, History.read(paths)) == []
    assert database.rows("SELECT state, error_code FROM orbit_task") == [("SUCCEEDED", None)] * 7


@pytest.mark.parametrize("point", around_the_commits_of("finish"))
@pytest.mark.smoke
def test_a_kill_around_a_finish_that_starts_the_next_task_runs_each_task_once(
    fresh_site: Site, tmp_path: Path, point: str
) -> None:
    node = Mortal(fresh_site, [point], ORBIT_LEASE_MS="60000")  # These tasks must not lose a lease to the restart.
    path, token = tmp_path / "history", fresh_site.aged.token
    history = History(path)
    with Api(node.server.url, token) as api, Database(fresh_site.database_url) as database:
        queue_id = str(api.make_queue()["queue_id"])
        submit_batch_until_known(
            api, [(f"k{number}", task(queue_id, number)) for number in range(4)], history, node.revive
        )
        worker = StubbornWorker(node.server.websocket_url, token, queue_id, history, node.revive, hands_over=True)
        worker.work_until(lambda: not database.value(UNFINISHED))
        assert node.armed is None, f"{node.armed} was not passed"
        assert node.server.stop() == 0
        assert audit(database, History.read([path])) == []
        assert slots_were_free(database, {"stubborn": 1}) == []
        assert starts_with_a_finish(database) > 0
        assert database.rows("SELECT state, attempts FROM orbit_task") == [("SUCCEEDED", 1)] * 4
