"""Atomic tasks commit once, and Orbit's state agrees, when workers crash or freeze and replies are lost."""

import os
import signal
from contextlib import ExitStack, contextmanager

import pytest

from tests.support import engine
from tests.support.database_proxy import Loss, When
from tests.support.databases import private_database
from tests.support.fixtures import RunningOrbit, make_site
from tests.support.proxies import proxy_to
from tests.support.sdk.ledger_project import LedgerProject, execute
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.database, pytest.mark.processes, pytest.mark.slow, pytest.mark.each_engine]
SETTINGS = {"ORBIT_LEASE_MS": "12000", "ORBIT_RESERVATION_MS": "8000", "ORBIT_MAX_LOSSES": "100"}
ENDS = {"last attempt": "FAILED", "cancel": "CANCELED", "timeout": "FAILED", "deadline": "EXPIRED"}


@pytest.fixture(scope="module")
def proxy():
    with ExitStack() as stack:
        yield None if engine.chosen_engine() == engine.SQLITE else stack.enter_context(proxy_to())


@pytest.fixture(scope="module")
def project(tmp_path_factory, proxy):
    with (
        make_site() as site,
        private_database("ledger") as url,
        ServerProcess(site.database_url, **SETTINGS) as server,
    ):
        folder, worker_url = tmp_path_factory.mktemp("ledger"), url if proxy is None else proxy.instead_of(url)
        project = LedgerProject(folder, RunningOrbit(site, server), url, worker_url)
        with project.client:
            yield project


@pytest.fixture(scope="module")
def worker(project):
    with project.worker() as process:
        yield process


def freeze(worker):
    worker.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, worker.pid, os.WSTOPPED)


@contextmanager
def replaced(project, worker):
    """Run another worker in place of a frozen one, whose held attempts continue after the block."""
    try:
        with project.worker():
            yield
    finally:
        project.release()
        worker.send_signal(signal.SIGCONT)


def interrupt(project, name, cause):
    """Limits are set once the task runs, so that a slow start cannot use them up."""
    task = project.task(name)
    limits = {"timeout": "attempt_timeout_ms = 100", "deadline": "deadline_at = started_at + 1"}
    if cause == "cancel":
        project.client.cancel_task(task.task_id, task.revision)
    elif cause in limits:
        execute(
            project.node.site.database_url, f"UPDATE orbit_task SET {limits[cause]} WHERE task_id = '{task.task_id}'"
        )


def test_a_crash_after_the_commit_of_the_last_attempt_is_a_success(project, worker):
    names = ("crash", "app_crash")
    for name in names:
        project.submit(name, function=name)

    for name in names:
        assert project.outcome(name) == ("SUCCEEDED", name, 1)
        assert "SUCCEEDED" not in project.attempt_states(name)


def test_a_crash_after_the_commit_does_not_lose_what_a_callback_enqueues(project, worker):
    project.submit("follower", function="crash_before_enqueue")

    project.wait_for_point("follower", "after")

    assert project.outcome("follower") == ("SUCCEEDED", None, 1)


def test_a_task_that_a_callback_enqueues_starts_after_the_earlier_callbacks(project, worker):
    project.submit("sent", function="upload_and_send", hold="upload")
    project.submit("overtaker", function="enqueue_credit", attempts=20)  # SQLite waits only briefly for its lock.
    project.wait_for_point("overtaker", "after")
    has_started_early = (project.folder / "sent.inside").exists()

    project.release()

    project.wait_for_point("sent", "after")
    assert not has_started_early
    assert project.outcome("sent") == ("SUCCEEDED", None, 1)


def test_a_write_through_asyncio_run_is_refused(project, worker):
    project.submit("escape", function="escape")

    assert project.outcome("escape") == ("FAILED", None, 0)
    assert "INSERT INTO credits in the database 'ledger'" in project.task("escape").error.message


@pytest.mark.parametrize("cause", ["cancel", "timeout", "deadline"])
def test_a_commit_after_a_request_to_stop_is_a_success(project, worker, cause):
    project.submit(cause, hold="inside")

    interrupt(project, cause, cause)
    project.release()

    assert project.outcome(cause) == ("SUCCEEDED", cause, 1)


@pytest.mark.server_only("SQLite sends no replies")
@pytest.mark.parametrize("when", When)
def test_a_lost_reply_to_the_commit_is_looked_up(project, worker, proxy, when):
    lost_before = len(proxy.lost)
    proxy.lose(Loss(when), saying=b"INTO credits")

    project.submit(when.name, attempts=3)

    assert project.outcome(when.name) == ("SUCCEEDED", when.name, 1)
    assert len(proxy.lost) == lost_before + 1
    assert ("FAILED" in project.attempt_states(when.name)) == (when is When.BEFORE)
    project.wait_for_point(when.name, "after")


@pytest.mark.server_only("SQLite sends no replies")
def test_an_outage_that_begins_with_the_commit_fails_no_task(project, worker, proxy):
    proxy.lose(Loss(When.AFTER, then=proxy.refuse), saying=b"INTO credits")
    try:
        project.submit("unconfirmed")
        project.wait(lambda: project.task("unconfirmed").state == "UNKNOWN")
        project.submit("postponed")
        project.wait(lambda: "WAITING" in project.attempt_states("postponed"))
    finally:
        proxy.refuse(False)

    for name in ("unconfirmed", "postponed"):
        assert project.outcome(name) == ("SUCCEEDED", name, 1)


def test_the_state_of_a_frozen_workers_tasks_agrees_with_the_database(project, worker):
    cases = {f"{cause} {point}": (cause, point) for cause in ENDS for point in ("before", "after")}
    for name, (_, point) in cases.items():
        project.submit(name, hold=point)
    for name, (cause, _) in cases.items():
        interrupt(project, name, cause)
    expected = {
        name: ("SUCCEEDED", name, 1) if point == "after" else (ENDS[cause], None, 0)
        for name, (cause, point) in cases.items()
    }

    with project.holding_file_lock():  # A relay that froze during a poll would block every commit on SQLite.
        freeze(worker)
    with replaced(project, worker):
        assert {name: project.outcome(name) for name in cases} == expected

    for name in cases:
        project.wait_for_point(name, "finished")
    assert {name: project.outcome(name) for name in cases} == expected
    project.task_ids["cancel before"] = project.client.replay_task("again", project.task_ids["cancel before"]).task_id
    assert project.outcome("cancel before") == ("SUCCEEDED", "cancel before", 1)


def test_attempts_and_lookups_wait_for_the_transaction_of_a_frozen_worker(project, worker):
    is_sqlite = engine.chosen_engine() == engine.SQLITE  # It allows only one open transaction.
    retried, asked = (["credit"], []) if is_sqlite else (["credit", "in_step"], ["asked"])
    for name in retried:
        project.submit(name, function=name, attempts=20, hold="inside")
    for name in asked:
        project.submit(name, hold="inside")

    freeze(worker)
    with replaced(project, worker):
        project.wait(lambda: all(project.task(name).state != "RUNNING" for name in asked))  # Its lease may end last.
        project.wait(lambda: all(project.attempt_states(name).count("WAITING") >= 2 for name in retried))
        assert all(project.task(name).state == "UNKNOWN" for name in asked)
        project.release()
        worker.send_signal(signal.SIGCONT)

        for name in retried + asked:
            assert project.outcome(name) == ("SUCCEEDED", name, 1)
