"""One run of `manage.py orbit --burst` with Celery tasks that retry, wait, or fail outside Celery's tracer."""

from contextlib import ExitStack

import pytest

from tests.support.programs import program_source
from tests.support.sdk.celery_project import celery_project

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(600)]
SETTINGS = """
DEBUG, ADMINS = False, [("Admin", "admin@example.com")]
EMAIL_BACKEND, EMAIL_FILE_PATH = "django.core.mail.backends.filebased.EmailBackend", "mail"
CELERY_RESULT_BACKEND = "file://" + os.path.abspath("results")  # Its chords use chord_unlock.
os.makedirs("results", exist_ok=True)
"""
TASKS = program_source(__file__, "retries_and_waits_tasks")


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with ExitStack() as stack:
        yield celery_project(tmp_path_factory.mktemp("retries"), stack, tasks=TASKS, settings=SETTINGS)


@pytest.fixture(scope="module", autouse=True)
def web(project):
    web = project.web()
    assert web("send()") is None
    print(project.manage("orbit", "--burst", "--concurrency=2", "--max-tasks=40"))
    return web


@pytest.mark.parametrize(
    ("name", "code", "count"),
    [("quick", "OSError", 10), ("handled", "KeyError", 1), ("moved", "OSError", 1), ("later", "OSError", 1)],
)
def test_each_retry_keeps_its_exception(project, web, name, code, count):
    task_id = web(f"task_id({name!r})")
    errors = project.rows(f"SELECT error FROM orbit_attempt WHERE task_id = '{task_id}' AND state = 'WAITING'")
    assert [f'"code": "{code}"' in error and "Traceback" in error for (error,) in errors] == [True] * count


def test_other_waits_are_no_retries(project):
    retried = project.rows(
        "SELECT DISTINCT h.handler FROM orbit_event e JOIN orbit_task t ON t.task_id = e.task_id"
        " JOIN orbit_handler h ON h.handler_ref = t.handler_ref"
        " WHERE e.type = 'RETRY_SCHEDULED' AND REPLACE(e.data, 'error_code', '') <> e.data"
    )
    assert {name for (name,) in retried} - {"jobs.tasks.observe"} == {"jobs.tasks.flaky", "slow"}


def test_a_burst_outlasts_only_the_waits_that_nobody_asked_for(web):
    states = {"quick": "SUCCESS", "body": "SUCCESS", "interrupted": "SUCCESS", "later": "RETRY"}
    states["future-body"] = "PENDING"
    assert {name: web(f"app.AsyncResult({name!r}).state") for name in states} == states


def test_a_task_behind_a_rate_limit_is_in_its_queue_and_not_scheduled(web):
    assert web("app.AsyncResult('observe').result") == [1, False]


def test_admins_are_mailed_about_failures(project):
    assert "replay or dismiss" in "".join(file.read_text() for file in project.folder.glob("mail/*"))


def test_tasks_with_one_resource_key_do_not_overlap(web):
    assert web("[app.AsyncResult(name).state for name in ('alone-1', 'alone-2')]") == ["SUCCESS"] * 2


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("Hard time limit (0.1s) exceeded for slow[slow]", 2),
        ("raised error: TimeLimitExceeded", 1),
        ("reject requeue=False: no", 1),
        ("was lost, and its outcome is unknown", 1),
        ("without sending a retry", 1),
        ("the message cannot be read", 1),
    ],
)
def test_sentry_gets_the_failures_that_the_tracer_does_not_log(project, text, count):
    assert (project.folder / "sentry").read_text().count(text) == count


def test_only_one_of_two_synchronizers_gets_to_report_a_loss(web):
    assert web("abandon_twice()") == [True, False]
