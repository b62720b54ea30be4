"""A task that waits for another one in its slot gets one warning, and is not refused."""

import re

import pytest

from orbit_sdk import App, Config, WaitTimeout
from orbit_sdk.testing import InMemoryOrbit
from tests.sdk.shell import Shell
from tests.support.programs import program_source
from tests.support.sdk.django_project import Project

WARNING = re.compile(r"(\w+) keeps its worker slot .*gather\(\)")
TASKS = program_source(__file__, "slot_waits_tasks")
RUN = """
from shop.tasks import *
results = [one.enqueue() for one in (blocking, blocking, blocking, coroutine, in_child, only_looks)]
of_app.delay().get(90)
assert {result.wait(90).status for result in results} == {"SUCCESSFUL"}
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_worker_warns_once_for_each_function_that_waits(orbit_server, tmp_path):
    Shell.in_new_namespace(tmp_path, orbit_server, "default")
    project = Project(tmp_path, orbit_server.url)
    (tmp_path / "shop/tasks.py").write_text(TASKS)
    project.manage("migrate", "--verbosity", "0")

    with project.client, project.worker("--concurrency=10"):
        project.manage("shell", "-c", RUN)

    assert sorted(WARNING.findall(project.log())) == ["blocking", "coroutine", "in_child", "of_app"]


def test_the_warning_comes_although_the_other_task_never_runs(caplog):
    orbit = InMemoryOrbit(queues=["default"])
    app = App(Config(), client=orbit)
    unserved = App(Config(), client=orbit).task(name="unserved")(lambda: None)

    @app.task(name="impatient")
    def impatient():
        with pytest.raises(WaitTimeout):
            unserved.delay().get(0.01)

    impatient()
    assert not WARNING.findall(caplog.text)
    impatient.enqueue_many([((), {})] * 2)
    orbit.run_pending(app)

    assert WARNING.findall(caplog.text) == ["impatient"]
