"""The scenarios give their expected values on Orbit with the oldest supported Celery."""

import os
import tomllib
from contextlib import ExitStack

import pytest

from tests.sdk.contrib.celery.worker_project import CELERY, Site
from tests.support.project_environments import python_of
from tests.support.sdk.celery_oracle import CALLS, CANVAS, DIFFERENCES, Deployment, scenario_project
from tests.support.server import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(900)]
SCENARIOS = DIFFERENCES + CALLS + CANVAS
LOGGING_TASK = """
@task(process=True)
def chatter():
    import celery, logging

    logging.getLogger("jobs").info("said by Celery %s", celery.__version__)
"""


@pytest.fixture(scope="module")
def python_path():
    [packages] = python_of("oldest-celery").parents[1].glob("lib/python3*/site-packages")
    return f"{packages}{os.pathsep}{ROOT}"


@pytest.fixture(scope="module")
def report(tmp_path_factory, python_path):
    with ExitStack() as stack:
        project = scenario_project(tmp_path_factory.mktemp("oldest"), stack)
        orbit = Deployment(project, "orbit", "oldest", PYTHONPATH=python_path)
        with orbit.working(concurrency=3):
            orbit.evaluate(f"driver.run({SCENARIOS})")
        return orbit.evaluate("driver.report() | {'version': __import__('celery').__version__}")


def test_the_version_is_the_lower_bound_of_the_extra(report):
    extras = tomllib.loads((ROOT / "sdk/pyproject.toml").read_text())["project"]["optional-dependencies"]

    assert any(one.startswith(f"celery>={report['version']},") for one in extras["celery"])


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_value_is_as_expected(report, scenario):
    assert report[scenario]["value"] == report[scenario]["expected"]


def test_a_django_task_in_a_process_logs_where_its_worker_does(tmp_path, python_path):
    with ExitStack() as stack:
        site = Site(tmp_path, stack)
        with (tmp_path / "jobs/tasks.py").open("a") as file:
            file.write(LOGGING_TASK)
        with site.working(*CELERY, "-c", "1", "-l", "info", "-f", "worker.log", PYTHONPATH=python_path) as worker:
            site.web("value_of(chatter.enqueue())")
            worker.stop()

    assert "said by Celery 5.3" in (tmp_path / "worker.log").read_text()
