"""What a worker's children log or buffer is not lost."""

from contextlib import ExitStack

import pytest

from tests.sdk.contrib.celery.worker_project import CELERY, MANAGE, TASKS, Site, have_ended
from tests.support.programs import program_source

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(600)]
MORE_TASKS = program_source(__file__, "child_output_more_tasks")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        site = Site(tmp_path_factory.mktemp("output"), stack)
        (site.folder / "jobs/tasks.py").write_text(TASKS + MORE_TASKS)
        yield site


@pytest.mark.parametrize(
    ("command", "file"),
    [((*CELERY, "-n", "one@here", "-f", "%n%I.log"), "one.log"), ((*CELERY, "-P", "threads"), None), (MANAGE, None)],
    ids=["file", "console", "manage"],
)
def test_a_django_task_in_a_process_logs_where_its_worker_does(site, command, file):
    with site.working(*command, "--concurrency=1", "--loglevel=info") as worker:
        for text in ("first", "second"):
            site.web(f"value_of(chatter.enqueue({text!r}))")
        worker.stop()

    log = (site.folder / file).read_text() if file else worker.output()
    assert [log.count(text) for text in ("said first", "said second", "hidden first")] == [3, 3, 0], log
    assert [log.count(text) for text in ("printed first", "printed second")] == [2, 2], log
    assert worker.output().count("from a program") == 2


def test_printed_text_stays_on_the_console_if_the_project_turns_the_redirection_off(site):
    with site.working(
        *CELERY, "-f", "off.log", "-c1", MORE_SETTINGS="CELERY_WORKER_REDIRECT_STDOUTS = False"
    ) as worker:
        site.web("value_of(chatter.enqueue('it'))")
        worker.stop()

    assert ((site.folder / "off.log").read_text().count("printed it"), worker.output().count("printed it")) == (0, 2)


def test_a_django_task_in_a_process_keeps_the_root_handlers_of_its_project(site):
    handlers = {"own": {"class": "logging.FileHandler", "filename": "own.log"}}
    logging = {"version": 1, "handlers": handlers, "root": {"handlers": ["own"], "level": "INFO"}}
    with site.working(
        *CELERY, "-f", "both.log", "-c", "1", "-l", "info", MORE_SETTINGS=f"LOGGING = {logging}"
    ) as worker:
        site.web("value_of(chatter.enqueue('it'))")
        worker.stop()

    assert ["said it" in (site.folder / file).read_text() for file in ("own.log", "both.log")] == [True, True]


@pytest.mark.parametrize(("command", "flushed"), [(MANAGE, ["last"]), (CELERY, [])], ids=["manage", "celery"])
def test_children_run_inherited_exit_handlers_only_when_manage_py_orbit_stops(site, command, flushed):
    with site.working(*command, "--concurrency=1", MORE_SETTINGS="CELERY_WORKER_MAX_TASKS_PER_CHILD = 2") as worker:
        replaced, _, last = (site.in_task(f"kept.append({name!r}) or os.getpid()") for name in ("a", "b", "last"))
        assert have_ended(replaced)

        worker.stop()

    assert [one["name"] for one in worker.notes("buffered")] == flushed
    assert [one["pid"] for one in worker.notes("own_exit_handler")] == [replaced, last]
    assert "Traceback" not in worker.output()
