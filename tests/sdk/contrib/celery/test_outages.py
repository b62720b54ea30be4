"""Neither an outage of the project's database nor its isolation level harms a Celery task."""

import os
import signal
import time
from contextlib import ExitStack

import pytest

from tests.sdk.contrib.celery import crashing_project
from tests.support.programs import program_source
from tests.support.proxies import proxy_to
from tests.support.sdk.celery_project import celery_project
from tests.support.sdk.node_project import SECONDS, command_of
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.database,
    pytest.mark.each_engine,
    pytest.mark.timeout(600),
    pytest.mark.server_only("SQLite has no server to lose"),
]
SETTINGS = """
if "PROXY" in os.environ:
    level = "repeatable read" if "mysql" in DATABASES["default"]["ENGINE"] else 3
    DATABASES["default"] |= {"HOST": "127.0.0.1", "PORT": os.environ["PROXY"], "OPTIONS": {"isolation_level": level}}
"""
TASKS = program_source(__file__, "outages_tasks")
LEASE = {"ORBIT_LEASE_MS": 12_000}
DURING, AFTER, FOREVER = (f"hold(name, {gate!r})" for gate in ("during", "after", "never"))
RETRY = "self.retry(['again'], countdown=0)"
RUNS = {
    "succeeds-during": DURING,
    "fails-during": f"{DURING}; 1 / 0",
    "retries-during": f"{DURING}; {RETRY}",
    "queries-during": f"{DURING}; reach(name, 'query'); write_durably(name)",
    "succeeds-after": AFTER,
    "fails-after": f"{AFTER}; 1 / 0",
    "retries-after": f"{AFTER}; {RETRY}",
    "queries-after": f"{AFTER}; Written.objects.count()",
    "sends-and-queries-after": f"plain.apply_async(countdown=3600); {AFTER}; Written.objects.count()",
    "terminated": FOREVER,
}
REPEATED = ("repeats", "was-late")


@pytest.fixture(scope="module")
def proxy():
    with proxy_to() as proxy:
        yield proxy


@pytest.fixture(scope="module")
def driver(tmp_path_factory, proxy):
    with ExitStack() as stack:
        texts = {"tasks": crashing_project.TASKS + TASKS, "settings": crashing_project.SETTINGS + SETTINGS}
        project = celery_project(tmp_path_factory.mktemp("outages"), stack, **texts)
        project.node["SETTINGS"] |= LEASE
        driver = crashing_project.Driver(project)
        arguments = ("-m", "celery", "-A", "jobs", "worker", "-c", str(len(RUNS) + 3), "-f", "worker.log")
        worker = project.popen(*arguments, environ={"PROXY": str(proxy.port)})
        driver.worker = worker
        yield driver
        for gate in ("during", "after", "never"):
            (project.folder / gate).touch()
        worker.terminate()
        worker.wait(SECONDS)


def test_a_chord_runs_its_body_at_repeatable_read(driver):
    driver.plan("left", SUCCESS=["meet(name, 'right')"])
    driver.plan("right", SUCCESS=["meet(name, 'left')"])

    driver("chord([plain.s(one).set(task_id=one) for one in ('left', 'right')], plain.s().set(task_id='body')).delay()")

    assert driver.result("body") == ["left", "right"]
    assert driver.visits("left", "SUCCESS") == driver.visits("right", "SUCCESS") == 1


def test_tasks_that_cannot_run_again_outlive_their_leases(driver, proxy):
    folder = driver.project.folder
    log = (folder / "worker.log").read_text
    for name, run in RUNS.items():
        driver.send(name, run=[run])
    driver.send("repeats", "late.s()", run=[FOREVER])
    driver("setattr(plain, 'acks_late', True)")  # only for the sender, as before a deploy that removes it
    driver.send("was-late", run=[FOREVER])
    driver("setattr(plain, 'acks_late', False)")
    eventually(lambda: all(driver.visits(name, "held") for name in (*RUNS, *REPEATED)), SECONDS)
    repeating = [driver(f"deliveries_of({name!r}).get().pid") for name in REPEATED]
    driver.send("limited", "plain.s().set(time_limit=10)", run=[FOREVER])
    eventually(lambda: driver.visits("limited", "held"), SECONDS)

    proxy.refuse()
    proxy.cut()
    eventually(lambda: log().count("lost its lease") >= len(RUNS) + len(REPEATED), SECONDS, describe=log)
    eventually(lambda: not any(map(command_of, repeating)), SECONDS, describe=log)
    [(last_lease_us,)] = driver.project.rows("SELECT MAX(lease_until) FROM orbit_task")
    eventually(lambda: time.time() > last_lease_us / 1e6, SECONDS)  # A worker's estimate is earlier.
    (folder / "during").touch()
    eventually(lambda: log().count("storing the outcome") >= 3 and driver.visits("queries-during", "query"), SECONDS)
    proxy.refuse(False)
    for name in (name for name in RUNS if "during" not in name):
        driver.wait(f"deliveries_of({name!r}).get().worker", "")  # The synchronizer has found it UNKNOWN.
    (folder / "after").touch()
    driver("app.control.revoke('terminated', terminate=True)")

    failures = {"fails-during": "ZeroDivision", "fails-after": "ZeroDivision", "limited": "TimeLimitExceeded"}
    for name, error in failures.items():
        assert error in driver.result(name, "FAILURE")
    driver.result("terminated-next", "REVOKED")
    for name in RUNS.keys() - {*failures, "terminated"}:
        expected = ("again", 2, 1) if "retries" in name else ("value", 1, 1)
        assert (driver.result(f"{name}-next"), driver.visits(name), driver.times_sent(f"{name}-next")) == expected
    for name in REPEATED:
        assert (driver.result(f"{name}-next"), driver.visits(name)) == ("value", 2)
    query = "SELECT state, COUNT(*) FROM orbit_task WHERE state <> 'SUCCEEDED' GROUP BY state"
    others = {"FAILED": len(failures), "CANCELED": 1, "SCHEDULED": 1}
    eventually(lambda: dict(driver.project.rows(query)) == others, SECONDS, describe=lambda: driver.project.rows(query))


def start_holding(driver, name, call="plain.s()"):
    """Start a task that never ends, and return the ID of its process."""
    driver.send(name, call, run=[FOREVER])
    eventually(lambda: driver.visits(name, "held"), SECONDS)
    driver.wait_in_orbit(name, "RUNNING")
    return driver(f"deliveries_of({name!r}).get().pid")


def test_nothing_overlaps_a_task_that_has_lost_its_lease(driver, proxy):
    pids = {name: start_holding(driver, name) for name in ("retried", "replayed")}
    driver("limit_key('retried', 1)")
    driver.send("upload", "capped.s()", run=["hold(name, 'uploaded')"])
    eventually(lambda: driver.visits("upload", "held"), SECONDS)
    first = start_holding(driver, "first", "keyed.s()")

    proxy.refuse()
    proxy.cut()
    last_lease = "SELECT MAX(lease_until) FROM orbit_task"
    eventually(lambda: time.time() > driver.project.rows(last_lease)[0][0] / 1e6, SECONDS)
    proxy.refuse(False)
    for name, pid in pids.items():
        driver.wait(f"deliveries_of({name!r}).get().worker", "")
        driver.plan(name, run=[FOREVER, f"note_if_alive(name, {pid})"])
    eventually(lambda: not command_of(first), SECONDS)
    driver.wait_in_orbit("upload", "UNKNOWN")
    (driver.project.folder / "uploaded").touch()
    assert (driver.result("upload"), driver.visits("upload")) == ("value", 1)  # A `max_running` does not stop it.
    assert all(map(command_of, pids.values()))
    driver("decide('retried', 'RETRY')")
    driver.result("retried")
    assert not driver.visits("retried", "overlap")

    driver.wait("[one.still_running for one in client().task_attempts(task_of('replayed').task_id)]", [True])
    driver("decide('replayed', 'FAILED')")
    driver("replay('replayed')")
    driver.result("replayed")
    assert not driver.visits("replayed", "overlap")
    for name in ("first", "retried"):  # The worker has said that they ended, so nothing waits for another lease.
        task_id = driver(f"task_of({name!r}).task_id")
        query = f"SELECT number FROM orbit_attempt WHERE task_id = '{task_id}' AND has_ended"
        assert len(driver.project.rows(query)) == 1


def test_a_task_ends_if_its_worker_is_frozen_and_could_not_stop_it(driver):
    pid = start_holding(driver, "orphan")

    os.kill(driver.worker.pid, signal.SIGSTOP)
    try:
        eventually(lambda: not command_of(pid), SECONDS)
    finally:
        os.kill(driver.worker.pid, signal.SIGCONT)

    driver.wait_in_orbit("orphan", "UNKNOWN")


@pytest.mark.mariadb_only("only MySQL has storage engines")
def test_the_check_names_a_table_without_transactions(driver):
    driver("connection.cursor().execute('ALTER TABLE orbit_celery_ratelimit ENGINE=MyISAM')")

    [message] = driver("[one.msg for one in run_checks(databases=['default']) if one.id == 'orbit_sdk.W011']")

    assert "orbit_celery_ratelimit uses the MyISAM engine" in message
