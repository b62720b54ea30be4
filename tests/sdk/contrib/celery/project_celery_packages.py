"""Sending beside Django's connection pool and the packages that Celery projects use."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

from tests.support import engine
from tests.support.programs import program_source
from tests.support.project_environments import python_of
from tests.support.sdk import celery_senders
from tests.support.sdk.celery_project import celery_project
from tests.support.server import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(600)]
SETTINGS = """
ALLOWED_HOSTS, ROOT_URLCONF = ["*"], "urls"
if "POOL" in os.environ:
    DATABASES["default"]["OPTIONS"]["pool"] = True
"""
URLS = program_source(__file__, "project_celery_packages_urls")
ASGI = "import jobs, django.core.asgi\napplication = django.core.asgi.get_asgi_application()\n"
TASKS = program_source(__file__, "project_celery_packages_tasks")


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    [packages] = python_of("celery-packages").parents[1].glob("lib/python3*/site-packages")
    folder = tmp_path_factory.mktemp("packages")
    (folder / "urls.py").write_text("urlpatterns = []")
    with ExitStack() as stack:
        project = celery_project(folder, stack, tasks="", settings=SETTINGS)
        project.environ["PYTHONPATH"] = f"{packages}{os.pathsep}{ROOT}"
        for name, text in {"jobs/tasks.py": celery_senders.TASKS + TASKS, "urls.py": URLS, "asgi.py": ASGI}.items():
            (folder / name).write_text(text)
        yield project


@pytest.fixture(scope="module")
def process(project):
    return project.web()


@pytest.fixture
def web(process):
    assert process("clear() or happened.clear()") is None
    return process


@pytest.fixture(scope="module")
def daphne(project):
    if engine.chosen_engine() != engine.POSTGRESQL:
        pytest.skip("Only PostgreSQL has a pool.")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        arguments = ("-m", "daphne", "-v0", "--fd", str(listener.fileno()), "asgi:application")
        project.popen(*arguments, environ={"POOL": "1"}, pass_fds=[listener.fileno()])
        return listener.getsockname()


@pytest.mark.parametrize("view", ["blocking", "awaiting"])
def test_concurrent_requests_send_with_a_connection_pool(web, daphne, view):
    def status_of(number):
        with closing(HTTPConnection(*daphne, timeout=90)) as client:
            client.request("GET", f"/{view}/{number}")
            return client.getresponse().status

    assert status_of(0) == 200
    with ThreadPoolExecutor(40) as clients:
        assert list(clients.map(status_of, range(60))) == [200] * 60

    assert web("counts()") == [61, 61]


def test_each_schema_gets_one_run_of_a_unique_task(web):
    assert web("in_memory(lambda: rebuild_for('aab'))")[0] == "SUCCESS"
    assert web("sorted(happened)") == ["a", "b"]


@pytest.mark.parametrize("base", ["Singleton", "QueueOnce"])
def test_a_task_that_locks_gets_a_warning(web, base):
    [(code, is_error, text)] = web(f"check(dict(base={base}), singleton_backend_url=REDIS, redbeat_redis_url=REDIS)")

    assert (code, is_error) == ("W009", False)
    assert "unique" in text
    assert "delay_on_commit()" in text


@pytest.mark.parametrize("setting", ["singleton_backend_url", "redbeat_redis_url"])
def test_a_package_that_falls_back_to_the_brokers_url_gets_a_warning(web, setting):
    assert [code for code, _, text in web("check(dict(base=Singleton))") if setting in text] == ["W008"]


@pytest.mark.parametrize(
    "call",
    [
        "task.delay_on_commit(1)",
        "transaction.on_commit(task.s(1).delay)",
        "transaction.on_commit(group([task.s(1)]).delay)",
    ],
)
def test_an_atomic_task_takes_the_lock_after_its_commit(web, call):
    assert web(f"send_from_atomic_task(lambda task: {call}) or happened") == ["commit", "lock"]
