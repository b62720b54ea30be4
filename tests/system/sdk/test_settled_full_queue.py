"""An `on_settled` task whose queue is full runs later, and does not delay other `on_settled` tasks."""

import pytest

from tests.sdk.shell import ORBIT, Shell
from tests.support.doc_examples import MANAGE
from tests.support.programs import program_source
from tests.support.waiting import eventually

SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["shop", "orbit_sdk.contrib.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend"}}
"""
TASKS = """
from orbit_sdk import App, Config, Debounce, Unknown

app = App(Config(default_queue="default", outbox={outbox}))

def note(line):
    with open("ran", "a") as file:
        print(line, file=file)

@app.task(queue="books")
def charged(outcome):
    note("charged")

@app.task(debounce=Debounce("shipped", 0.1))
def shipped(outcome):
    note("shipped")

@app.task(on_settled=charged)
def charge():
    raise Unknown("the bank did not answer")

@app.task(on_settled=shipped)
def ship():
    raise Unknown("the carrier did not answer")
"""
RUN_AND_RESOLVE = program_source(__file__, "settled_full_queue_run_and_resolve")


def make_project(orbit_server, tmp_path, *, outbox):
    shell = Shell.in_new_namespace(tmp_path, orbit_server, "default", "books", policy="AGED")
    shell.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    (tmp_path / "shop").mkdir()
    shell.write("shop/__init__.py", "")
    shell.write("shop/tasks.py", TASKS.format(outbox=outbox))
    shell.write("settings.py", SETTINGS)
    manage, ran = shell.write("manage.py", MANAGE), tmp_path / shell.write("ran", "")
    shell.python(manage, "migrate")
    return shell, manage, ran


@pytest.mark.slow
@pytest.mark.parametrize("outbox", [True, False])
def test_an_app_task_waits_for_room_while_later_ones_run(orbit_server, tmp_path, outbox):
    shell, manage, ran = make_project(orbit_server, tmp_path, outbox=outbox)
    shell.python(*ORBIT, "queue", "limits", "books", "--max-unfinished", "0")

    with shell.in_background(manage, "orbit"):
        shell.python(manage, "shell", "--command", RUN_AND_RESOLVE)
        eventually(lambda: ran.read_text() == "shipped\n")
        shell.python(*ORBIT, "queue", "limits", "books", "--max-unfinished", "none")
        eventually(lambda: "charged" in ran.read_text())

    assert ran.read_text() == "shipped\ncharged\n"


def test_an_app_without_the_outbox_needs_no_relay(orbit_server, tmp_path):
    shell, manage, ran = make_project(orbit_server, tmp_path, outbox=False)

    with shell.in_background(manage, "orbit", "--no-relay"):
        shell.python(manage, "shell", "--command", RUN_AND_RESOLVE)
        eventually(lambda: len(ran.read_text().split()) == 2)

    assert sorted(ran.read_text().split()) == ["charged", "shipped"]
