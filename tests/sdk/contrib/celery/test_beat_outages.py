"""Beat sends a run that is due during an outage of the database late, and once."""

from contextlib import ExitStack

import pytest

from tests.support.database_proxy import Loss, When
from tests.support.programs import program_source
from tests.support.proxies import proxy_to
from tests.support.sdk.celery_project import celery_project
from tests.support.waiting import eventually

pytestmark = [
    *(pytest.mark.slow, pytest.mark.database, pytest.mark.processes, pytest.mark.timeout(300)),
    pytest.mark.server_only("SQLite has no server to restart"),
]
SECONDS = 90.0
SETTINGS = """
INSTALLED_APPS += ["django_celery_beat"]
if "PROXY" in os.environ:
    DATABASES["default"] |= {"HOST": "127.0.0.1", "PORT": os.environ["PROXY"], "OPTIONS": {}}
    name = os.environ["RUN"]
    CELERY_BEAT_SCHEDULE = {name: {"task": name, "schedule": 86400, "options": {"queue": name}}}
"""
TASKS = program_source(__file__, "beat_outages_tasks")


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with ExitStack() as stack:
        yield celery_project(tmp_path_factory.mktemp("beat"), stack, tasks=TASKS, settings=SETTINGS)


@pytest.fixture(scope="module")
def web(project):
    return project.web()


@pytest.fixture
def beat(project, web, tmp_path):
    with ExitStack() as stack:
        yield Beat(project, web, tmp_path.name, stack)


class Beat:
    def __init__(self, project, web, name, stack):
        self.project, self.web, self.name, self.stack = project, web, name, stack
        self.proxy = stack.enter_context(proxy_to())

    def file(self, kind):
        return self.project.folder / f"{self.name}.{kind}"

    def start(self, command):
        environ = {"PROXY": str(self.proxy.port), "RUN": self.name}
        arguments = ("-m", "celery", "-A", "jobs", *command.split(), "-s", self.name, "-f", self.file("log"))
        self.process = self.project.popen(*arguments, environ=environ)
        self.stack.callback(self.stop)
        eventually(self.file("ready").exists, SECONDS)

    def stop(self):
        self.process.terminate()
        self.process.wait(SECONDS)

    def stop_database(self):
        self.proxy.refuse()
        self.proxy.cut()

    def tick_until_waiting(self):
        self.file("go").touch()
        eventually(lambda: self.file("log").read_text().count("Beat is waiting") > 1, SECONDS)

    def runs_after_outage(self):
        self.proxy.refuse(False)
        eventually(self.file("sent").exists, SECONDS)
        return self.web(f"Delivery.objects.filter(queue={self.name!r}).count()")


@pytest.mark.parametrize("command", ["beat -S django", "worker -B -P solo"])
def test_a_due_run_is_sent_late(beat, command):
    beat.start(command)
    if "worker" in command:
        eventually(beat.file("working").exists, SECONDS)
    beat.stop_database()

    beat.tick_until_waiting()

    assert beat.runs_after_outage() == 1


def test_a_due_run_survives_a_restart_of_beat(beat):
    beat.start("beat")
    beat.stop_database()
    beat.tick_until_waiting()

    beat.stop()
    beat.start("beat")

    assert beat.runs_after_outage() == 1


@pytest.mark.parametrize("when", When)
def test_an_outage_that_begins_at_the_commit_leaves_one_run(beat, when):
    def lose_first(commit):
        if b"orbit_celery" not in commit.transaction:
            return None
        beat.proxy.policy = None
        beat.proxy.refuse()
        return Loss(when)

    beat.start("beat")
    beat.proxy.policy = lose_first

    beat.tick_until_waiting()

    assert beat.runs_after_outage() == 1
