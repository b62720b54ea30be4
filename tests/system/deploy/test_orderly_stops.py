"""Tasks that outlast a drain are reported at the worker's exit, after their code has stopped.

They stay RUNNING until their lease ends, and are no losses.
"""

import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from orbit_sdk import OrbitClient, RetryPolicy, SubmitTask
from tests.support import engine
from tests.support.deadlines import end_current_leases, expire_leases
from tests.support.sdk.celery_project import celery_project
from tests.support.sdk.node_project import SECONDS, command_of, nodes_of
from tests.support.server import free_port
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(600)]
HERE = Path(__file__).parent
LONG_LEASE = {"ORBIT_LEASE_MS": 3_600_000}
MANAGE = ("manage.py", "orbit", "--drain-timeout=0.2")
CELERY = ("-m", "celery", "-A", "jobs", "worker", "-c2")


@pytest.fixture
def project(tmp_path):
    with ExitStack() as stack:
        tasks = (HERE / "endless_tasks.py").read_text()
        project = celery_project(tmp_path, stack, tasks=tasks, settings='DEBUG = "DEBUG" in os.environ\n')
        project.node["SETTINGS"] |= LONG_LEASE
        shutil.copy(HERE / "beats.py", tmp_path / "jobs")
        yield project


def deploy(project, command, names, *, signals=(signal.SIGTERM,)):
    """Start the command, and stop it once the tasks run. A second signal is repeated until it exits."""
    beats = [project.folder / f"{name}.beat" for name in names]
    for beat in beats:
        beat.unlink(missing_ok=True)
    log = project.folder / "worker.log"
    with log.open("wb") as file:
        process = project.popen(*command, stdout=file, stderr=file)
    eventually(lambda: all(beat.exists() for beat in beats), SECONDS, describe=log.read_text)
    (node,) = nodes_of(process.pid)

    def has_exited():
        for number in signals[1:]:
            process.send_signal(number)
        return process.poll() is not None

    process.send_signal(signals[0])
    eventually(has_exited, SECONDS, describe=log.read_text)
    assert process.returncode == 1 and "Traceback" not in log.read_text(), log.read_text()
    assert not command_of(node)


def tasks_of(project):
    rows = project.rows(
        "SELECT handler, state, attempts, losses FROM orbit_task JOIN orbit_handler USING (handler_ref)"
    )
    return {handler.rpartition(".")[2]: tuple(rest) for handler, *rest in rows}


def assert_stopped_before_reports(project):
    for handler, error, stopped_us in project.rows(
        "SELECT handler, a.error, a.stopped_at FROM orbit_attempt a JOIN orbit_task t ON t.task_id = a.task_id"
        " JOIN orbit_handler h ON h.handler_ref = t.handler_ref"
    ):
        assert "DRAIN_EXPIRED" in error
        assert (project.folder / f"{handler.rpartition('.')[2]}.beat").stat().st_mtime_ns <= stopped_us * 1000


def test_deploys_do_not_fail_a_task_that_outlasts_each_drain(project):
    project.web()("export.enqueue('export').id")

    for attempts in (1, 2, 3):
        deploy(project, MANAGE, ["export"])

        assert tasks_of(project) == {"export": ("RUNNING", attempts, 0)}
        end_current_leases(project.database_url)


@pytest.mark.parametrize(
    ("flags", "environ"),
    [((), {}), (("--processes=2",), {}), ((), {"DEBUG": "1"})],
    ids=["alone", "supervised", "reloading"],
)
def test_every_kind_of_task_is_reported_after_its_code_has_stopped(project, flags, environ):
    retried = ["export", "in_coroutine", "in_process", "with_program", "in_sequence"]
    if engine.chosen_engine() != engine.SQLITE:  # There, the transaction would block the relay.
        retried.append("in_transaction")
    web = project.web()
    for name in (*retried, "once"):
        web(f"{name}.enqueue({name!r}).id")
    (project.folder / "slow-exit").touch()
    project.environ |= environ

    deploy(project, (*MANAGE, *flags), [*retried, "once"])

    assert tasks_of(project) == dict.fromkeys([*retried, "once"], ("RUNNING", 1, 0))
    assert_stopped_before_reports(project)


@pytest.mark.each_engine
@pytest.mark.postgresql_only("SLEEP() of MariaDB ends when its client has gone")
def test_a_retry_waits_for_a_statement_that_the_old_process_has_left_running(project):
    names = ["invoice", "invoice_in_process", "invoice_of_celery"]
    project.node["SETTINGS"] |= {"ORBIT_LEASE_MS": 15_000}
    web = project.web()
    web("connection.cursor().execute('CREATE TABLE invoices (name VARCHAR(50))') and None")
    old = project.start("old", *MANAGE[1:])
    old.wait_until_ready()
    for name in names:
        web(f"{name}.{'delay' if 'celery' in name else 'enqueue'}({name!r}).id")
    eventually(lambda: all((project.folder / f"{name}.beat").exists() for name in names), SECONDS, describe=old.output)
    slow_inserts_end_at = time.monotonic() + 13

    old.process.terminate()
    project.node["BIND"] = f"127.0.0.1:{free_port()}"
    new = project.start("new", *MANAGE[1:])

    eventually(lambda: all(task[0] == "SUCCEEDED" for task in tasks_of(project).values()), SECONDS, describe=new.output)
    eventually(lambda: time.monotonic() > slow_inserts_end_at, SECONDS)
    assert sorted(web("[row[0] for row in rows_of('SELECT name FROM invoices')]")) == names


def make_it_restart(instance, web):
    """Enqueue more hung tasks than the instance tolerates, and wait until its process has a new worker."""
    web("[hang.enqueue().id for _ in range(3)]")
    started = f"orbit: worker {socket.gethostname()}-{instance.process.pid}:"
    eventually(lambda: instance.output().count(started) == 2, SECONDS, describe=instance.output)


def test_a_worker_that_restarts_itself_reports_first_and_replaces_its_node(project):
    web = project.web()
    web("stuck_in_sequence.enqueue('stuck').id")
    instance = project.start("instance", *MANAGE[1:], "--concurrency=2")
    eventually((project.folder / "stuck.beat").exists, SECONDS, describe=instance.output)
    (old_node,) = instance.nodes()

    make_it_restart(instance, web)

    assert not command_of(old_node)
    assert len(instance.nodes()) == 1
    assert tasks_of(project)["stuck_in_sequence"] == ("RUNNING", 1, 0)
    assert project.rows("SELECT number FROM orbit_attempt WHERE stopped_at IS NOT NULL") == [(1,)]
    eventually(lambda: project.rows("SELECT attempts FROM orbit_task WHERE state = 'UNKNOWN'") == [(1,)] * 3, SECONDS)
    instance.process.terminate()
    assert instance.process.wait(SECONDS) == 0, instance.output()


@pytest.mark.each_engine
@pytest.mark.mariadb_only("the other drivers close their sockets at an exec")
def test_a_restart_closes_the_connections_of_its_tasks(project):
    web = project.web()
    web("lock_and_hang.enqueue('lock').id")
    instance = project.start("instance", *MANAGE[1:], "--concurrency=2")
    eventually(lambda: "1 stuck in total" in instance.output(), SECONDS, describe=instance.output)
    is_free = "rows_of('SELECT IS_FREE_LOCK(DATABASE())')"
    assert web(is_free) == [[0]]

    make_it_restart(instance, web)

    assert web(is_free) == [[1]]


def test_a_worker_without_its_server_exits_and_says_that_the_leases_will_expire(project):
    project.web()("export.enqueue('export').id")
    server = project.start("server", *MANAGE[1:], "--queue=celery")
    server.wait_until_ready()
    worker = project.start("worker", "orbit_tasks_worker", "--drain-timeout=0.2")
    eventually((project.folder / "export.beat").exists, SECONDS, describe=worker.output)

    for instance, status in ((server, 0), (worker, 1)):
        instance.process.terminate()
        assert instance.process.wait(SECONDS) == status, instance.output()

    assert "could not be reported, so their leases will expire" in worker.output()
    assert "Traceback" not in worker.output()
    assert tasks_of(project) == {"export": ("RUNNING", 1, 0)}


@pytest.mark.parametrize(
    ("pool", "name", "call"),
    [("prefork", "export", "enqueue"), ("threads", "of_celery", "delay"), ("solo", "of_celery", "delay")],
)
def test_a_cold_stop_of_celery_worker_reports_the_tasks_of_its_own_process(project, pool, name, call):
    project.web()(f"{name}.{call}({name!r}).id")
    repeats = 1 if pool == "prefork" else 2

    deploy(project, (*CELERY, "-P", pool), [name], signals=[signal.SIGQUIT] * repeats)

    assert tasks_of(project) == {name: ("RUNNING", 1, 0)}
    assert_stopped_before_reports(project)


@pytest.mark.parametrize(
    ("command", "status"),
    [(("-m", "orbit_sdk.cli", "worker", "endless_worker:worker"), 1), (("endless_worker.py",), 41)],
    ids=["command", "program"],
)
def test_a_worker_of_a_separate_server_reports_at_its_exit(orbit_server, tmp_path, command, status):
    shutil.copy(HERE / "endless_worker.py", tmp_path)
    beat = tmp_path / "export.beat"
    with OrbitClient.from_credentials_file(orbit_server.aged.path, url=orbit_server.url) as client:
        queue = client.create_queue(f"stops-{secrets.token_hex(6)}").name
        task = SubmitTask(queue=queue, handler="export", payload=None, retry=RetryPolicy.safe())
        task_id = client.submit_task(queue, task).task_id
        environ = {"ORBIT_URL": orbit_server.url, "ORBIT_CREDENTIALS_FILE": str(orbit_server.aged.path), "QUEUE": queue}
        environ = {**os.environ, **environ}
        environ.pop("DJANGO_SETTINGS_MODULE", None)
        with subprocess.Popen([sys.executable, *command], cwd=tmp_path, env=environ) as process:
            try:
                eventually(beat.exists, SECONDS)
            finally:
                process.terminate()

        assert process.returncode == status
        eventually(lambda: next(iter(client.task_attempts(task_id))).error)
        last_beat = beat.stat().st_mtime_ns
        assert client.get_task(task_id).state == "RUNNING"

        expire_leases(orbit_server.site.database_url, client.get_task(task_id).queue_id)

        (attempt,) = client.task_attempts(task_id)
        task = client.get_task(task_id)
        assert (attempt.error.code, task.state, task.losses) == ("DRAIN_EXPIRED", "READY", 0)
        assert beat.stat().st_mtime_ns == last_beat
