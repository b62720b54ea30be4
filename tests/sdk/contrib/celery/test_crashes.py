"""Celery's results and canvas agree with Orbit after crashes, outages and an operator's actions."""

from contextlib import ExitStack

import pytest

from tests.sdk.contrib.celery.crashing_project import SETTINGS, TASKS, Driver
from tests.support.sdk.celery_project import celery_project
from tests.support.sdk.node_project import SECONDS, execute
from tests.support.server import free_port
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.each_engine, pytest.mark.timeout(600)]
DIE, LOSE, FAIL = "die()", "raise Unknown()", "1 / 0"
RETRY, RETRY_LATER = "self.retry(['again'], countdown=0)", "self.retry(['again'], countdown=3600)"
OUTAGE, DISCONNECT = "raise ConnectionError()", "connection.connection.close()"
DURABLE, SLOW = "write_durably(name)", "query_slowly(); write_durably(name)"
WITH_ERRBACKS = "plain.s().on_error(errback.s()).on_error(sent_errback.s())"
DELAY = "transaction.on_commit(plain.s().set(task_id=name + '-sent').delay)"


def make_due(driver: Driver, name: str, *changes: str) -> None:
    change_task(driver, name, "available_at = created_at", *changes)


def change_task(driver: Driver, name: str, *changes: str) -> None:
    task_id = driver(f"entries_of({name!r})[0].task_id")
    execute(driver.project.database_url, f"UPDATE orbit_task SET {', '.join(changes)} WHERE task_id = '{task_id}'")


def send_scenarios(driver: Driver) -> None:
    """These mostly wait, so they overlap."""
    send = driver.send
    send("errback-slow", WITH_ERRBACKS, run=[FAIL], errback=[SLOW])
    send("errback-in-synchronizer", f"{WITH_ERRBACKS}.set(time_limit=0.1)", run=["time.sleep(600)"], errback=[SLOW])
    send("errback-dies", WITH_ERRBACKS, run=[FAIL], errback=[f"{DURABLE}; {DIE}"])
    send("errback-after-outage", WITH_ERRBACKS, run=[FAIL], FAILURE=[DISCONNECT], errback=[DURABLE])
    driver.plan("errback-of-chord-next", errback=[DURABLE])
    send("errback-of-chord", shape="chord", run=[FAIL])
    send("killed", run=[RETRY, DIE])
    send("lost-no-retry", "lost_0.s()", run=[DIE] * 3)
    send("lost-late", "late_lost_0.s()", run=[DIE] * 3)
    send("lost-twice", "lost_1.s()", run=[DIE] * 3)
    send("lost-after-retry", "lost_1.s()", run=[RETRY, DIE, DIE])
    send("lost-once", "lost_1.s()", run=[DIE])
    send("late", "late.s()", "before_chord", SUCCESS=[DIE])
    send("committed", shape="chord", on_success=[DIE])
    send("late-committed", "late.s()", on_success=[DIE])
    send("retry-committed", run=[RETRY], on_retry=[DIE])
    send("now-delayed", "plain.s().set(countdown=3600)")
    send("now-retry", run=[RETRY_LATER])
    send("now-unreported", run=[RETRY, RETRY_LATER], on_retry=["pass", DIE])
    send("retry-canceled", run=[RETRY], on_retry=["cancel(name); die()"])
    send("atomic-killed", "atomic.s()", run=[DIE, DELAY], SUCCESS=[DIE])
    send("gil", "atomic.s().set(time_limit=1)", run=["ctypes.PyDLL(None).system(b'sleep 600')"])
    send("moved", run=["self.retry(['again'], countdown=0, queue='elsewhere')"])
    send("retry-in-block", run=[f"with transaction.atomic(): {RETRY}"])
    send("atomic-retry", "atomic.s()", run=[f"{DELAY}; {RETRY}"])
    send("atomic-replace", "atomic.s()", run=["self.replace(plain.s('replaced'))"])
    send("policy", "retried.s()", run=[FAIL])
    send("policy-exhausted", "retried.s()", run=[FAIL, FAIL])
    send("reconciled", "reconciled.s('it')", run=[LOSE])
    send("hooks-fail", run=[RETRY], on_retry=[FAIL], on_failure=[FAIL])
    send("hook-exits", on_success=["raise SystemExit"])
    send("starts-once", "reconciled.s('it')", run=[LOSE], before_start=["pass", *[FAIL] * 9])
    send("errback-closes", "plain.s().on_error(errback.s())", run=[FAIL], errback=["close_old_connections()"] * 9)
    send("outage-start", STARTED=[OUTAGE])
    send("outage-retry", run=["self.retry(countdown=0)"], RETRY=[OUTAGE] * 9)
    send("outage-commit", SUCCESS=[OUTAGE] * 2)
    send("disconnected", SUCCESS=[DISCONNECT])
    send("outage-expired", "plain.s().set(expires=-1)", REVOKED=[OUTAGE])


@pytest.fixture(scope="module")
def idle(tmp_path_factory):
    with ExitStack() as stack:
        project = celery_project(tmp_path_factory.mktemp("crashes"), stack, tasks=TASKS, settings=SETTINGS)
        yield Driver(project)


@pytest.fixture(scope="class")
def driver(idle):
    send_scenarios(idle)
    worker = idle.project.start("worker", "orbit", "--processes", "1", "--concurrency", "2")
    worker.wait_until_ready()
    yield idle
    worker.process.terminate()
    worker.process.wait(SECONDS)
    assert "cannot be updated yet" not in worker.output()


class TestWithWorker:
    @pytest.mark.parametrize(
        ("name", "runs"), [("lost-no-retry", 1), ("lost-late", 1), ("lost-twice", 2), ("lost-after-retry", 2)]
    )
    def test_retry_on_worker_lost_ends_at_max_retries(self, driver, name, runs):
        assert "WorkerLostError" in driver.result(name, "FAILURE")
        driver.wait_in_orbit(name, "FAILED")
        assert driver.visits(name) == runs

    def test_retry_on_worker_lost_uses_the_retries_that_are_left(self, driver):
        assert (driver.result("lost-once"), driver.visits("lost-once")) == ("value", 2)

    @pytest.mark.parametrize("shape", ["chain", "chord"])
    def test_a_recorded_success_continues_the_canvas(self, driver, shape):
        name = f"succeeded-{shape}"
        driver.send(name, shape=shape, run=[LOSE])
        driver.wait_in_orbit(name, "UNKNOWN")

        driver(f"decide({name!r}, 'SUCCEEDED', result=1.5)")

        assert driver.result(f"{name}-next") == (1.5 if shape == "chain" else [1.5, "other"])
        driver.wait_until_forgotten(name)
        assert [driver.visits(name, point) for point in ("run", "STARTED", "on_success")] == [1, 1, 1]

    @pytest.mark.parametrize("shape", ["chain", "chord"])
    def test_a_recorded_failure_fails_the_canvas(self, driver, shape):
        name = f"failed-{shape}"
        driver.send(name, shape=shape, run=[LOSE])
        driver.wait_in_orbit(name, "UNKNOWN")

        driver(f"decide({name!r}, 'FAILED')")

        assert "checked" in driver.result(name, "FAILURE")
        driver.result(f"{name}-next", "FAILURE")
        assert eventually(lambda: driver.visits(name, "on_failure"), SECONDS) == 1

    @pytest.mark.parametrize(
        ("name", "call", "state"),
        [
            ("unstarted", "plain.s().set(countdown=3600)", "SCHEDULED"),
            ("unregistered", "app.signature('missing')", "READY"),
            ("between-retries", "plain.s()", "SCHEDULED"),
        ],
    )
    def test_a_cancel_revokes_the_task_and_its_chain(self, driver, name, call, state):
        driver.send(name, call, run=[RETRY_LATER])
        driver.wait_in_orbit(name, state)

        driver(f"cancel({name!r})")

        driver.result(name, "REVOKED")
        driver.result(f"{name}-next", "REVOKED")

    def test_a_revoke_in_the_outbox_needs_no_routine_check(self, driver):
        driver("send_and('unsent', 'deliveries_of(name).update(check_at=1e12); app.control.revoke(name)')")

        driver.result("unsent", "REVOKED")
        assert driver.visits("unsent") == 0

    def test_a_refused_entry_fails_until_it_is_sent_again(self, driver):
        refuse = "entries_of(name).update(state='REFUSED', error_code='NOT_FOUND')"
        driver(f"send_and('refused', {refuse!r}), deliveries_of('refused').update(check_at=0)")
        assert "NOT_FOUND" in driver.result("refused", "FAILURE")

        driver("entries.retry_all(entries_of('refused'))")

        assert driver.result("refused-next") == "value"

    def test_a_replay_runs_its_own_payload_and_continues_the_chain(self, driver):
        driver.send("edited", "plain.s('wrong')", run=[RETRY, FAIL])
        driver.wait_in_orbit("edited", "FAILED")
        change_task(driver, "edited", "payload = REPLACE(payload, 'wrong', 'right')")

        driver("replay('edited')")

        assert driver.result("edited-next") == "right"
        driver.wait_until_forgotten("edited")

    def test_a_replay_without_a_message_ends(self, driver):
        driver.send("broken", run=[FAIL])
        driver.wait_in_orbit("broken", "FAILED")
        change_task(driver, "broken", "payload = REPLACE(payload, 'embed', 'other')")
        original_id = driver("task_of('broken').task_id")

        driver("replay('broken')")

        driver.wait_in_orbit("broken", "FAILED")
        assert driver("task_of('broken').task_id") != original_id
        driver.wait("deliveries_of('broken').get().state", "FAILURE")

    def test_a_waiting_replay_is_pending_and_can_be_revoked_and_replayed(self, driver):
        driver.send("revoked", run=[FAIL])
        driver.wait_in_orbit("revoked", "FAILED")
        driver("replay('revoked', delay_ms=3_600_000)")
        driver.result("revoked", "PENDING")
        driver("app.control.revoke('revoked')")
        driver.result("revoked", "REVOKED")

        driver("replay('revoked')")

        assert driver.result("revoked-next") == "value"

    def test_a_task_that_is_submitted_again_after_its_success_sends_no_second_chain(self, driver):
        driver.send("twice")
        driver.wait_until_forgotten("twice")

        driver("client().submit_task('copy', entries.decode_request(entries_of('twice').get().request))")

        eventually(lambda: driver.visits("twice", "on_success") == 2, SECONDS)
        assert driver.times_sent("twice-next") == 1

    def test_a_duplicate_of_a_unique_task_gets_its_result(self, driver):
        for name in ("original", "duplicate"):
            driver.send(name, "unique.s('same').set(countdown=3600)")
            driver.wait_in_orbit(name, "SCHEDULED")

        make_due(driver, "original")

        assert driver.result("original-next") == driver.result("duplicate-next") == "same"
        assert driver.visits("duplicate") == 0
        driver.wait_until_forgotten("duplicate")

    def test_revoking_a_duplicate_leaves_the_unique_task_to_the_first_call(self, driver):
        for name in ("wanted", "withdrawn"):
            driver.send(name, "unique.s('shared').set(countdown=3600)")
            driver.wait_in_orbit(name, "SCHEDULED")

        driver("app.control.revoke('withdrawn')")
        driver.result("withdrawn", "REVOKED")
        driver.wait(
            "OutboxEntry._meta.app_config.get_model('OutboxCommand').objects.filter(state='PENDING').count()", 0
        )
        make_due(driver, "wanted")

        assert driver.result("wanted-next") == "shared"
        driver.result("withdrawn-next", "REVOKED")

    def test_keys_come_from_the_arguments(self, driver):
        driver.send("keyed", "keyed.s(7)")

        driver.wait_in_orbit("keyed", "SUCCEEDED")
        assert driver("task_of('keyed').fairness_key, task_of('keyed').resource_key") == ["f-7", "r-7"]

    def test_retries_go_past_orbits_limit_of_attempts(self, driver):
        driver.send("many", "plain.s().set(countdown=3600)", run=[RETRY, RETRY])
        driver.wait_in_orbit("many", "SCHEDULED")

        make_due(driver, "many", "attempts = 99", "max_attempts = 100")

        assert driver.result("many-next") == "again"
        assert driver("task_of('many').attempts") == 102

    @pytest.mark.parametrize(("name", "value"), [("large", "'x' * 300_000"), ("odd", "[float('nan'), chr(0xD800)]")])
    def test_values_can_exceed_orbits_json(self, driver, name, value):
        driver.send(name, f"plain.s({value})")

        driver.wait_in_orbit(f"{name}-next", "SUCCEEDED")
        assert driver(f"repr(app.AsyncResult('{name}-next').result) == repr({value})")

    def test_a_killed_task_waits_for_a_decision_even_after_a_retry(self, driver):
        driver.wait_in_orbit("killed", "UNKNOWN")
        driver.wait("deliveries_of('killed').get().worker", "")  # The synchronizer has seen it.
        driver.result("killed", "STARTED")
        assert (driver.visits("killed"), driver.times_sent("killed-next")) == (2, 0)

        driver("decide('killed', 'RETRY')")

        assert driver.result("killed-next") == "again"

    @pytest.mark.parametrize(
        ("name", "runs", "result"),
        [
            ("late", 2, ["value", "other"]),
            ("committed", 1, ["value", "other"]),
            ("late-committed", 1, "value"),
            ("retry-committed", 2, "again"),
            ("retry-in-block", 2, "again"),
            ("atomic-killed", 2, "value"),
            ("policy", 2, "value"),
            ("reconciled", 1, "found it"),
            ("hooks-fail", 2, "again"),
            ("hook-exits", 1, "value"),
            ("starts-once", 1, "found it"),
            ("outage-start", 1, "value"),
            ("outage-retry", 2, "value"),
            ("outage-commit", 1, "value"),
            ("disconnected", 1, "value"),
        ],
    )
    def test_an_interrupted_task_succeeds_once_without_an_operator(self, driver, name, runs, result):
        driver.wait_until_forgotten(name)

        assert driver.result(f"{name}-next") == result
        assert (driver.visits(name), driver.visits(name, "on_success")) == (runs, 1)
        assert driver.times_sent(name) == driver.times_sent(f"{name}-next") == 1

    @pytest.mark.parametrize(("name", "runs"), [("retry-canceled", 1), ("outage-expired", 0)])
    def test_an_interrupted_cancel_takes_effect(self, driver, name, runs):
        driver.wait_in_orbit(name, "CANCELED")

        driver.result(name, "REVOKED")
        assert driver.visits(name) == runs

    @pytest.mark.parametrize(
        ("name", "result", "sent"),
        [("atomic-killed", "value", 1), ("atomic-retry", "again", 0), ("atomic-replace", "replaced", 0)],
    )
    def test_an_atomic_task_commits_once(self, driver, name, result, sent):
        assert driver.result(f"{name}-next") == result
        assert (driver.writes(name), driver.times_sent(f"{name}-sent")) == (1, sent)

    @pytest.mark.parametrize(("name", "runs"), [("now-delayed", 0), ("now-retry", 1), ("now-unreported", 2)])
    def test_a_countdown_lasts_until_an_operator_runs_the_task_now(self, driver, name, runs):
        driver.wait(f"bool(task := task_of({name!r})) and task.available_at.timestamp() > time.time() + 1800", True)
        assert driver.visits(name) == runs

        driver(f"client().run_task_now(task_of({name!r}).task_id, task_of({name!r}).revision).task_id")

        assert driver.result(f"{name}-next") == ("again" if runs else "value")
        driver.wait_until_forgotten(name)
        assert driver.visits(name) == runs + 1

    def test_an_errback_may_close_connections(self, driver):
        assert "ZeroDivisionError" in driver.result("errback-closes", "FAILURE")
        assert eventually(lambda: driver.visits("errback-closes", "errback"), SECONDS) == 1

    @pytest.mark.parametrize(
        "name", ["errback-slow", "errback-in-synchronizer", "errback-dies", "errback-after-outage"]
    )
    def test_errbacks_run_once_outside_orbits_transaction_and_time_limit(self, driver, name):
        driver.wait_in_orbit(name, "FAILED")

        eventually(lambda: driver.writes(name) and driver.visits(name, "sent_errback"), SECONDS)
        assert (driver.writes(name), driver.visits(name, "errback"), driver.visits(name, "sent_errback")) == (1, 1, 1)

    def test_the_errback_of_a_chord_runs_outside_orbits_transaction(self, driver):
        assert eventually(lambda: driver.writes("errback-of-chord-next"), SECONDS) == 1
        assert driver.visits("errback-of-chord-next", "errback") == 1

    def test_a_hard_limit_rolls_back_a_task_that_holds_the_gil(self, driver):
        assert "TimeLimitExceeded" in driver.result("gil", "FAILURE")
        driver.wait_in_orbit("gil", "FAILED")
        assert driver.writes("gil") == 0

    def test_only_the_last_failure_of_a_retry_policy_is_a_failure(self, driver):
        driver.wait_in_orbit("policy-exhausted", "FAILED")

        assert "ZeroDivisionError" in driver.result("policy-exhausted", "FAILURE")
        assert [driver.visits("policy-exhausted", point) for point in ("run", "on_retry", "on_failure")] == [2, 1, 1]

    def test_a_retry_in_an_undeclared_queue_runs_and_is_no_success(self, driver):
        assert driver.result("moved-next") == "again"
        driver.wait_in_orbit("moved", "CANCELED")


def test_a_burst_settles_results_and_leaves_a_restored_retry_to_an_operator(idle):
    idle.send("restored", run=[RETRY_LATER])
    idle.send("burst", "plain.s().set(queue='unlisted')", SUCCESS=[OUTAGE] * 2)

    idle.project.manage("orbit", "--burst", "--concurrency", "1")

    assert idle("app.AsyncResult('burst-next').state, deliveries_of('burst-next').count()") == ["SUCCESS", 0]

    make_due(idle, "restored")
    idle.project.manage("orbit_recover")
    idle.project.manage("orbit", "--burst")

    task_id = idle("deliveries_of('restored').get().task_id")
    assert idle.project.rows(f"SELECT state FROM orbit_task WHERE task_id = '{task_id}'") == [("UNKNOWN",)]


def test_retry_on_worker_lost_ends_at_max_retries_if_the_whole_worker_is_killed(tmp_path):
    with ExitStack() as stack:
        driver = Driver(celery_project(tmp_path, stack, tasks=TASKS, settings=SETTINGS, database="killed"))
        driver.project.node["SETTINGS"] |= {"ORBIT_LEASE_MS": 12_000}
        names = ("lost_0", "lost_1", "late_lost_0")
        for name in names:
            driver.send(name, f"{name}.s()", run=["time.sleep(600)"])
        killed = driver.project.start("killed", "orbit", "--processes", "1", "--concurrency", "3")
        killed.wait_until_ready()
        eventually(lambda: all(map(driver.visits, names)), SECONDS, describe=killed.output)
        killed.process.kill()
        driver.project.node["BIND"] = f"127.0.0.1:{free_port()}"

        driver.project.start("next").wait_until_ready()

        assert "WorkerLostError" in driver.result("lost_0", "FAILURE")
        # With `acks_late`, a broker would deliver the task again, which is no retry.
        assert [driver.result("lost_1"), driver.result("late_lost_0")] == ["value", "value"]
        assert [driver.visits(name) for name in names] == [1, 2, 2]


@pytest.mark.parametrize(("decision", "follower"), [("FAILED", "sent_errback"), ("SUCCEEDED", "plain")])
def test_what_follows_a_decision_about_a_restored_task_is_unknown_too(tmp_path, decision, follower):
    with ExitStack() as stack:
        driver = Driver(celery_project(tmp_path, stack, tasks=TASKS, settings=SETTINGS, database="decided"))
        project = driver.project
        project.manage("orbit", "--burst")
        driver.send("restored", "plain.s().on_error(sent_errback.s())")
        project.manage("orbit_recover")
        project.manage("orbit_recover", "--resume")
        service = project.start("after")
        service.wait_until_ready()
        driver.wait_in_orbit("restored", "UNKNOWN")

        driver(f"decide('restored', {decision!r})")

        query = (
            "SELECT handler, state FROM orbit_task JOIN orbit_handler USING (handler_ref)"
            " WHERE state IN ('UNKNOWN', 'SUCCEEDED') ORDER BY task_id DESC"
        )
        eventually(lambda: len(project.rows(query)) == 1 + (decision == "SUCCEEDED"), SECONDS, describe=service.output)
        handler, state = project.rows(query)[0]
        assert (handler.rpartition(".")[2], state) == (follower, "UNKNOWN")
