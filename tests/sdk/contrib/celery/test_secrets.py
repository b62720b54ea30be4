"""Sensitive arguments leave no trace in either database or in the log, and hidden ones are not shown."""

import json
from contextlib import ExitStack

import pytest

from orbit_sdk.contract.celery_calls import SHOWN_MARK, celery_call, shown_payload
from tests.sdk.contrib.celery.crashing_project import Driver
from tests.support.programs import program_source
from tests.support.sdk.celery_project import celery_project
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(300)]
SETTINGS = """
INSTALLED_APPS += [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes")]
SILENCED_SYSTEM_CHECKS = [f"admin.E{number}" for number in range(400, 411)]
CELERY_RESULT_EXTENDED = True
CELERY_ACCEPT_CONTENT = ["json", "pickle"]
CELERY_TASK_QUEUES = {"celery": {}, "other": {"routing_key": "other"}}
"""
TASKS = program_source(__file__, "secrets_tasks")
FAIL = "raise ValueError(token)"
SUCCEEDING = {
    "json": "secret.s('s3cret-1')",
    "pickle": "secret.s(b's3cret-1').set(serializer='pickle')",
    "large": "secret.s('s3cret-1', padding='x' * 300_000)",
    "retried": "secret.s('s3cret-1', 'self.retry(exc=ValueError(token), countdown=0)')",
    "replaced": "secret.s('s3cret-1', 'self.replace(plain.s(token))')",
    "chain": "(plain.s('open').set(serializer='pickle') | plain.si('open') | secret.si('s3cret-1'))",
    "chord": "chord([plain.s('open'), plain.s('open')], secret.si('s3cret-1'))",
}


@pytest.fixture(scope="module")
def driver(tmp_path_factory):
    with ExitStack() as stack:
        project = celery_project(tmp_path_factory.mktemp("secrets"), stack, tasks=TASKS, settings=SETTINGS)
        worker = project.start("worker", "orbit", "--processes", "1", "--concurrency", "2")
        driver = Driver(project)
        driver.log = worker.output
        worker.wait_until_ready()
        yield driver
        assert "cannot be updated yet" not in worker.output()


def in_orbit(driver, text):
    tables = ("orbit_task", "orbit_attempt", "orbit_event", "orbit_task_log")
    return [row for table in tables for row in driver.project.rows(f"SELECT * FROM {table}") if text in str(row)]


def wait_until_erased(driver, text):
    def places():
        return driver(f"tables_with({text!r})") + in_orbit(driver, text)

    eventually(lambda: not places(), 90, describe=places)
    assert text not in driver.log()


def stored_payload(driver, name):
    task_id = driver(f"entry_of({name!r}).task_id")
    return driver.project.rows(f"SELECT payload FROM orbit_task WHERE task_id = '{task_id}'")[0][0]


def test_a_success_erases_every_copy(driver):
    for name, call in SUCCEEDING.items():
        driver(f"{call}.apply_async(task_id={name!r}).id")
    assert {driver.result(name) for name in SUCCEEDING} == {len("s3cret-1")}
    wait_until_erased(driver, "s3cret-1")
    assert "json got ***" in driver.log() and "large got ***" in driver.log()


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_value_in_a_frozendict_is_masked(driver, serializer):
    arguments = """[frozendict(key="s3cret-f"), 'raise ValueError(token["key"])']"""
    driver(f"secret.apply_async({arguments}, task_id='frozen-{serializer}', serializer={serializer!r}).id")

    assert driver.result(f"frozen-{serializer}", "FAILURE") == "ValueError('***')"
    assert "s3cret-f" not in driver.log()


def test_a_failure_is_masked_and_can_be_replayed_until_it_is_dismissed(driver):
    driver(f"secret.apply_async(['s3cret-2', {FAIL!r}], task_id='failed', compression='gzip').id")
    driver(f"cached.apply_async(['s3cret-2', {FAIL!r}], task_id='cached').id")
    driver("secret.apply_async(['s3cret-2', 'time.sleep(600)'], task_id='slow', time_limit=0.1).id")
    driver("secret.apply_async(['s3cret-2'], task_id='later', countdown=3600).id")
    driver("transaction.atomic(lambda: secret.apply_async(['s3cret-2'], task_id='unsent').revoke())()")
    assert driver.result("failed", "FAILURE") == "ValueError('***')"
    driver.wait_in_orbit("later", "SCHEDULED")
    scheduled = str(eventually(lambda: driver("app.control.inspect().scheduled()")))  # None until a worker is listed
    assert "later" in scheduled and "s3cret" not in scheduled
    driver("app.control.revoke('later')")
    for name, state in {"later": "REVOKED", "unsent": "REVOKED", "slow": "FAILURE"}.items():
        driver.result(name, state)
        driver.wait_in_orbit(name, "CANCELED" if state == "REVOKED" else "FAILED")
    driver.wait("OutboxCommand.objects.filter(state='PENDING').count()", 0)  # No cancel may come after the replays.
    for name in ("failed", "cached"):
        driver.wait_in_orbit(name, "FAILED")
        assert "s3cret" not in driver(f"repr(task_of({name!r}))")
    replay = driver("client().replay_task('again', task_of('failed').task_id).task_id")
    driver.wait(f"client().get_task({replay!r}).state", "FAILED")
    assert driver.log().count("failed got ***") == 2

    for name in ("later", "unsent"):  # A canceled task keeps its arguments for a replay.
        driver(f"client().replay_task({name!r}, task_of({name!r}).task_id).task_id")
    for task_id in (replay, *(driver(f"task_of({name!r}).task_id") for name in ("cached", "slow"))):
        driver(f"client().dismiss_task({task_id!r}, client().get_task({task_id!r}).revision, 'seen')")

    lines = ("slow failed with ***", "stored: {", "extra: {")
    eventually(lambda: all(text in driver.log() for text in lines), describe=driver.log)
    wait_until_erased(driver, "s3cret-2")


@pytest.mark.parametrize(
    ("name", "call", "state"),
    [
        ("args", f"plain.s('h1dden', {FAIL!r}).set(argsrepr='(…)')", "FAILED"),
        ("kwargs", "plain.s(token='h1dden').set(kwargsrepr='')", "SUCCEEDED"),
        ("linked", "plain.s('open').set(link=plain.si('h1dden').set(argsrepr='(…)'))", "SUCCEEDED"),
        ("passed", "plain.s(plain.s('h1dden').set(argsrepr='(…)'))", "SUCCEEDED"),
        ("moved", "plain.s('h1dden', 'self.retry(queue=\"other\", countdown=0)').set(argsrepr='(…)')", "SUCCEEDED"),
    ],
)
def test_only_programs_get_what_a_caller_hides(driver, name, call, state):
    driver(f"{call}.apply_async(task_id={name!r}).id")
    driver.wait_in_orbit(name, state)
    assert "h1dden" in json.dumps(driver(f"task_of({name!r}).payload"))
    assert "h1dden" not in shown_payload(stored_payload(driver, name)) + driver(f"repr(task_of({name!r}).error)")
    assert driver(f"is_in_outbox_admin({name!r})") == [False, False]


def test_celerys_own_descriptions_hide_nothing(driver):
    driver("plain.apply_async([(datetime.date.today(), 'x' * 5000)], task_id='ordinary').id")
    driver("plain.apply_async(['a.pdf'], {'padding': '\\0' * 300_000}, task_id='huge').id")
    for name in ("ordinary", "huge"):
        driver.wait_in_orbit(name, "SUCCEEDED")
    assert SHOWN_MARK in stored_payload(driver, "ordinary")
    assert driver("is_in_outbox_admin('ordinary')") == [True, True]
    assert "'a.pdf'" in celery_call(stored_payload(driver, "huge")).argsrepr
