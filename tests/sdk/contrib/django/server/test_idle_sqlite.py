"""Idle instances do not write to a project's SQLite database, because that can fail the project's transactions."""

import os
import re
import shutil
import signal
from contextlib import ExitStack

import pytest

from tests.support.sdk import celery_project
from tests.support.sdk.node_project import SECONDS, project_on
from tests.support.server import ROOT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
WRITE = re.compile(r"INSERT|UPDATE|DELETE|BEGIN IMMEDIATE")
DISCOVERY = "sys.modules['orbit_sdk.contrib.django.server.discovery']"


@pytest.fixture
def project(tmp_path):
    with ExitStack() as stack:
        project = project_on(f"sqlite:///{tmp_path}/db.sqlite3", tmp_path, stack)
        shutil.copy(ROOT / "tests/sdk/contrib/django/programs/statement_log.py", tmp_path)
        settings = tmp_path / "settings.py"
        settings.write_text(f"{settings.read_text()}{celery_project.SETTINGS}import statement_log\n")
        (tmp_path / "jobs/__init__.py").write_text(celery_project.APP)
        project.manage("migrate")
        yield project


def statements_during_heartbeats(project, count):
    """Return the statements that the instances send while they check their addresses `count` times."""
    log = project.folder / "statements.log"
    log.write_text("")
    eventually(lambda: log.read_text().count('"orbit_outbox_nodeaddress"."url" =') >= count, SECONDS)
    return log.read_text().splitlines()


def test_two_idle_instances_write_nothing_and_are_found_until_they_die(project):
    first, second = project.start("first"), project.start("second")
    urls = [first.wait_until_ready(), second.wait_until_ready()]
    web = project.web()
    assert web("value_of(double, double.enqueue(3).id)") == 6
    statements_during_heartbeats(project, 4)  # They take their jobs.

    writes = [statement for statement in statements_during_heartbeats(project, 12) if WRITE.match(statement)]

    assert writes == []
    find_nodes = f"{DISCOVERY}.node_urls({DISCOVERY}.node_options(django.conf.settings.OPTIONS))"
    count_workers = "len(sys.modules['jobs'].app.control.inspect().stats().popitem()[1]['pool']['processes'])"
    assert sorted(web(find_nodes)) == sorted(urls)
    both = web(count_workers)

    os.kill(first.process.pid, signal.SIGKILL)
    eventually(lambda: web(find_nodes) == urls[1:], SECONDS)
    assert 0 < web(count_workers) < both
    assert web("value_of(double, double.enqueue(4).id)") == 8
