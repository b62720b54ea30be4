"""Sentry gets one event for each failure of a sensitive task, and neither it nor structlog gets the arguments."""

import json
from contextlib import ExitStack

import pytest

from tests.support.programs import program_source
from tests.support.sdk.celery_project import celery_project
from tests.support.sdk.node_project import SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(600)]
SECRET = "s3cret-77f0a1b2"
SETTINGS = program_source(__file__, "sentry_settings")
TASKS = program_source(__file__, "sentry_tasks")
PLACES = ("thread", "bare", "own", "loop", "process", "step", "unknown", "reconcile", "celery", "hook", "signal")
HANG = "jobs.tasks.hanging exceeded its timeout of 600 s and is still running"
EXPECTED = [
    *(f"{place} ***" for place in PLACES),
    HANG,
    "invalid literal for int() with base 10: '***'",
    "calls[0]: invalid literal for int() with base 10: '***'",
    "could not convert string to float: '***'",
    "enqueued",
]


def events_of(project):
    return [json.loads(line) for line in (project.folder / "sentry-event").read_text().split("\n")[:-1]]


def title_of(event):
    return event["exception"]["values"][-1]["value"] if "exception" in event else event.get("message")


def titles_of(project):
    return sorted(filter(None, map(title_of, events_of(project))))


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with ExitStack() as stack:
        project = celery_project(tmp_path_factory.mktemp("sentry"), stack, tasks=TASKS, settings=SETTINGS)
        worker = project.start("worker", "orbit", "--processes", "1", "--concurrency", "3")
        web = project.web(ARGUMENT=SECRET)
        assert web("send()") is None
        worker.wait_until_ready()
        eventually(lambda: set(titles_of(project)) >= set(EXPECTED), SECONDS, describe=lambda: titles_of(project))
        (project.folder / "release").touch()
        web("ordinary.enqueue('word').wait(200).id")
        worker.process.terminate()
        worker.process.wait(SECONDS)
        yield project


def test_each_failure_is_one_event(project):
    assert titles_of(project) == sorted([*EXPECTED, "ordinary word"])


def test_nothing_that_is_sent_or_logged_has_the_argument(project):
    texts = {file.name: file.read_text() for file in (*project.folder.glob("sentry-*"), project.folder / "worker.log")}

    assert [name for name, text in texts.items() if SECRET in text.lower()] == []
    assert '"exc_value": "thread ***"' in texts["worker.log"]


@pytest.mark.parametrize(
    ("title", "task", "function", "variable"),
    [
        ("thread ***", "jobs.tasks.in_thread", "fail", None),
        ("bare ***", None, "fail", None),
        (HANG, "jobs.tasks.hanging", "hanging", None),
        ("ordinary word", "jobs.tasks.ordinary", "fail", "'WORD'"),
    ],
)
def test_an_event_has_its_stack_and_only_an_ordinary_tasks_variables(project, title, task, function, variable):
    (event,) = [one for one in events_of(project) if title_of(one) == title]
    frames = {frame["function"]: frame for frame in event["exception"]["values"][-1]["stacktrace"]["frames"]}

    assert event.get("tags", {}).get("task") == task
    assert frames[function].get("vars", {}).get("derived") == variable
    assert title in event["extra"]["own"]
