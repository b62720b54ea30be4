"""Applications inspect, revoke and purge their Celery tasks."""

from contextlib import ExitStack

import pytest

from tests.support import engine
from tests.support.programs import program_source
from tests.support.sdk import celery_senders
from tests.support.sdk.celery_project import PATIENT_WORKER, celery_project
from tests.support.sdk.node_project import SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(600)]
SETTINGS = """
CACHE_ADDRESS = CELERY_CACHE_BACKEND = "memory://user:hunter2@/"
CELERY_RESULT_BACKEND_TRANSPORT_OPTIONS = {"auth": "hunter2"}
CELERY_REDIS_PASSWORD = "hunter2"
"""
TASKS = program_source(__file__, "control_tasks")


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with ExitStack() as stack:
        folder = tmp_path_factory.mktemp("control")
        yield celery_project(folder, stack, tasks=celery_senders.TASKS + TASKS + PATIENT_WORKER, settings=SETTINGS)


@pytest.fixture(scope="module")
def process(project):
    return project.web()


@pytest.fixture
def web(process):
    assert process("clear()") is None
    assert process("apps.get_model('orbit_outbox.OutboxCommand').objects.all().delete() and None") is None
    return process


@pytest.mark.smoke
@pytest.mark.parametrize(("rollback", "state"), [(False, "REVOKED"), (True, "PENDING")])
def test_a_chain_is_revoked_at_the_commit(web, rollback, state):
    web("(result := (echo.s(1) | echo.s()).delay())")

    assert web(f"atomically(result.revoke, {rollback}) or result.state") == state


@pytest.mark.parametrize("state", ["SUCCESS", "PROGRESS"])
def test_revoke_keeps_a_stored_state(web, state):
    web(f"app.backend.store_result({state!r}, 1, {state!r})")

    assert web(f"app.control.revoke({state!r}) or app.AsyncResult({state!r}).state") == state


def test_a_revocation_lasts_as_long_as_its_chain_and_spares_a_later_call(web):
    assert web("revoke_late_step()") == ["SUCCESS", "REVOKED", "SUCCESS", 0]


def test_a_chord_counts_a_revoked_step_that_is_never_sent(web):
    member = "echo.s(1).set(countdown=600, task_id='first') | echo.s().set(task_id='last')"
    send = f"chord([{member}, echo.s(2)], echo.s()).delay"

    assert web(f"in_memory({send}, lambda *_: revoke_now('first', 'last'))")[0] == "FAILURE"


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("headers", "state"), [({"job": ["b", "c"]}, "REVOKED"), (["job=a"], "REVOKED"), ({"other": "a"}, "SUCCESS")]
)
def test_a_stamp_revokes_the_tasks_that_have_it(web, headers, state):
    send = f"app.control.revoke_by_stamped_headers({headers}) or stamped(echo.s(1), job=['a', 'b']).delay()"

    assert web(f"in_memory(lambda: {send})")[0] == state


def test_invalid_headers_are_refused(web):
    assert "headers must be" in web("app.control.revoke_by_stamped_headers(['job'])")["raised"]


@pytest.mark.smoke
def test_one_host_lists_the_waiting_tasks(web):
    web("add_workers()")
    due, later = web("echo.delay(1).id, echo.apply_async([2], countdown=600).id")

    [reserved], others = web("inspect().reserved()").values()
    found = web(f"inspect().query_task({[due, later, 'unknown']})")

    assert (reserved["args"], reserved["acknowledged"], others, found["celery@b"]) == ([1], False, [], {})
    assert {key: stage for key, (stage, _) in found["celery@a"].items()} == {due: "reserved", later: "scheduled"}


def test_registered_has_the_named_attributes(web):
    assert web("add_workers() or inspect().registered('time_limit', 'absent')")["celery@a"] == ["one [time_limit=900]"]


def test_conf_has_no_secrets(web):
    conf = web("add_workers() or inspect().conf()")["celery@a"]

    assert (conf["broker_url"], conf["result_backend"], conf["accept_content"]) == ("orbit://", "django-db", ["json"])
    assert "hunter2" not in str(conf)


@pytest.mark.smoke
@pytest.mark.parametrize(("prepare", "count"), [("None", 2), ("add_workers()", 1)])
def test_purge_takes_what_a_broker_would_hold(web, prepare, count):
    web(f"{prepare}, echo.delay(1), echo.apply_async([2], countdown=600)")

    assert web("app.control.purge(), app.control.purge(), channel().client.llen('celery')") == [count, 0, 0]


@pytest.mark.parametrize(
    ("cancel", "is_sent"),
    [
        ("orbit.cancel_tasks(queue='celery')", True),
        ("app.control.purge()", True),
        ("app.control.purge()", False),
        ("revoke_now(*ids)", True),
    ],
)
def test_canceled_tasks_are_settled_together(web, cancel, is_sent):
    statements, *outcome = web(f"cancel_many(lambda orbit, ids: {cancel}, {is_sent})")

    assert outcome == [0, ["REVOKED"], True]
    assert statements <= 90


@pytest.mark.skipif(engine.chosen_engine() == engine.SQLITE, reason="SQLite has no row locks")
def test_the_synchronizer_holds_no_rows_while_it_waits_for_a_purge(web):
    assert web("purge_while_synchronizer_waits()") == [1, ["REVOKED"]]


def test_a_synchronizer_leaves_the_endings_of_another_projects_tasks_to_that_project(web):
    assert web("follow_with_other_code()") == [1, 0]


def test_a_synchronizer_gets_through_a_backlog_although_outages_interrupt_every_round(web):
    assert web("follow_between_outages()") == [30, 0, ["REVOKED"]]


def test_an_outage_at_a_countdown_fails_no_retry_and_no_chain(web):
    assert web("count_down_without_clock()") == ["retried", "1", "the database is down"]


def test_a_real_worker_is_purged_inspected_and_told_to_terminate(project, web):
    def wait_for(expression):
        eventually(lambda: web(expression) is True, timeout=SECONDS)

    web("(old := echo.apply_async([1], queue='default')), (kept := of_django.enqueue())")
    worker = project.popen("-m", "celery", "-A", "jobs", "worker", "--purge", "-c1", "-Qdefault", "-nw@here")
    wait_for("old.state == 'REVOKED' and of_django.get_result(kept.id).status == 'SUCCESSFUL'")
    web("(held := stamped(hold.s(), job='held').apply_async(queue='default'))")
    wait_for("inspect().query_task(held.id)['w@here'][held.id][0] == 'active'")
    wait_for("inspect().stats()['w@here']['pool']['processes'] == [inspect().active()['w@here'][0]['worker_pid']]")
    wait_for("inspect().stats()['w@here']['uptime'] > 0")

    assert web("(behind := echo.apply_async([1], queue='default')) and channel().queue_purge('default')") == 1
    assert web("held.state, inspect().stats()['w@here']['pid']") == ["PENDING", worker.pid]

    web("app.control.revoke_by_stamped_headers({'job': 'held'}, terminate=True)")
    wait_for("held.state == behind.state == 'REVOKED'")
    worker.terminate()
    assert worker.wait(SECONDS) == 0
