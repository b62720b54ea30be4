"""`--processes`, `--max-tasks`, `--max-memory`, `--queue` and `--health-addr`, with real processes and a real node."""

import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx2
import pytest

from orbit_sdk import OrbitClient, RetryPolicy, SubmitTask
from orbit_sdk.contract.stop_signals import DUPLICATE_SECONDS
from tests.sdk.shell import ORBIT, Shell
from tests.support.ports import free_port
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
    pytest.mark.slow,
]
SECONDS = 90.0
APP_WORKER = (*ORBIT, "worker", "jobs:worker")
DJANGO_WORKER = ("-m", "django", "orbit")
FILES = {
    "jobs.py": """
import ctypes, os, pathlib, time
from concurrent.futures import ThreadPoolExecutor
from orbit_sdk import ConfigError, Worker
from orbit_sdk.worker.running import stuck
from orbit_sdk.worker.supervision import health, supervisor

supervisor.SILENT_SECONDS_MIN = float(os.environ.get("SILENT", supervisor.SILENT_SECONDS_MIN))
supervisor.STARTUP_SECONDS = float(os.environ.get("STARTUP", supervisor.STARTUP_SECONDS))
health.LIVE_SECONDS = 2
if "STARTUP" in os.environ and os.getpid() != os.getsid(0):
    time.sleep(600)
if os.path.exists("broken"):
    raise ConfigError("the setting is wrong")
stuck.GRACE_SECONDS = 0.5
worker = Worker.from_env(queues=["default"], concurrency=int(os.environ.get("SLOTS", 3)),
                         drain_timeout=float(os.environ.get("DRAIN", 60)))
kept = []

@worker.handler("pid")
def pid(ctx, megabytes):
    kept.append(b"x" * (megabytes or 0) * 2**20)
    return os.getpid()

@worker.handler("hold")
def hold(ctx, payload):
    pathlib.Path("holding").write_text(str(os.getpid()))
    while not os.path.exists("release"):
        time.sleep(0.05)
    return os.getpid()

@worker.handler("hang")
def hang(ctx, payload):
    time.sleep(600)

@worker.handler("hold_gil")
def hold_gil(ctx, payload):
    ctypes.PyDLL(None).sleep(600)

@worker.handler("hang_in_pool")
def hang_in_pool(ctx, payload):
    ThreadPoolExecutor().submit(hold, ctx, payload).result()

def count(ctx, payload):
    for percent in range(51):
        ctx.progress(percent)
    while not os.path.exists("release"):
        time.sleep(0.05)
    ctx.progress(99)
    ctx.progress(100)

worker.handler("hang_in_process", process=True)(hang)
worker.handler("count")(count)
worker.handler("count_in_process", process=True)(count)
""",
    "settings.py": """
SECRET_KEY = "test"
INSTALLED_APPS = ["orbit_sdk.contrib.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "QUEUES": ["default", "mail"]}}
""",
    "impatient.py": """
from settings import *
from orbit_sdk.worker.running import background
from orbit_sdk.worker.supervision import health

background.RESTART_SECONDS, health.READY_SECONDS = 0.01, 2
""",
    "faulty.py": """
import django
from django.core.management import execute_from_command_line

django.setup()
from orbit_sdk.contrib.django.relay import Relay
Relay.run_once = lambda self: 1 / 0
execute_from_command_line()
""",
    "shop/__init__.py": "",
    "shop/tasks.py": """
import asyncio, os
from orbit_sdk.contrib.django import task

@task(timeout=0.5)
async def hang():
    await asyncio.sleep(600)

@task
def pid():
    return os.getpid()
""",
    "shop/late.py": """
from orbit_sdk.contrib.django import task

@task
def late():
    pass
""",
}


class Site:
    def __init__(self, folder, node):
        self.folder = folder
        self.shell = Shell.in_new_namespace(folder, node, "default", "mail")
        self.client = OrbitClient.from_credentials_file(folder / "orbit.json", url=node.url)
        (folder / "shop").mkdir()
        for name, text in FILES.items():
            self.shell.write(name, text)

    @contextmanager
    def running(self, *arguments, **environ):
        with (self.folder / "log").open("w") as log:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.folder,
                env=self.shell.environ | environ,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def log(self):
        return (self.folder / "log").read_text()

    def wait(self, condition):
        return eventually(condition, SECONDS, describe=self.log)

    def wait_for_line(self, text, count=1):
        self.wait(lambda: self.log().count(text) >= count)

    def submit(self, handler, payload=None, **options):
        task = SubmitTask(queue="default", handler=handler, payload=payload, **options)
        return self.client.submit_task(os.urandom(8).hex(), task).task_id

    def ended(self, task_id):
        return self.client.wait_task(task_id, timeout=SECONDS)

    def result(self, task_id):
        task = self.ended(task_id)
        assert (task.state, task.attempts) == ("SUCCEEDED", 1), self.log()
        return task.result

    def hold(self):
        """Start a task that runs until `release`, and return its id and the id of its process."""
        holding = self.folder / "holding"
        holding.unlink(missing_ok=True)
        task_id = self.submit("hold")
        self.wait(lambda: holding.exists() and holding.read_text())
        return task_id, int(holding.read_text())

    def release(self):
        (self.folder / "release").touch()


@pytest.fixture
def site(orbit_server, tmp_path):
    site = Site(tmp_path, orbit_server)
    with site.client:
        yield site


@pytest.fixture
def site_with_short_leases(start_orbit_server, tmp_path):
    node = start_orbit_server(ORBIT_LEASE_MS="3000", ORBIT_RESERVATION_MS="2500", ORBIT_FINISH_GRACE_MS="1000")
    site = Site(tmp_path, node)
    with site.client:
        yield site


def probe(address, path):
    try:
        response = httpx2.get(f"http://{address}/{path}", trust_env=False, timeout=SECONDS)
    except httpx2.ConnectError:
        return None
    return response.status_code, response.text.strip()


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def test_a_process_takes_exactly_max_tasks_and_a_long_task_neither_is_lost_nor_blocks_the_queue(site):
    with site.running(*APP_WORKER, "--max-tasks", "2", DRAIN="0.1") as supervisor:
        held, first = site.hold()
        task_ids = [site.submit("pid") for _ in range(4)]
        pids = Counter(site.result(task_id) for task_id in task_ids)
        site.release()

        assert site.result(held) == first
        assert pids.pop(first) == 1 and sorted(pids.values()) == [1, 2]
        supervisor.terminate()
        assert supervisor.wait(SECONDS) == 0, site.log()


def test_long_tasks_in_several_recycled_processes_leave_the_other_slots_working(site):
    with site.running(*APP_WORKER, "--max-tasks", "1"):
        held = dict([site.hold(), site.hold()])

        assert site.result(site.submit("pid")) not in held.values()
        site.release()
        assert {task_id: site.result(task_id) for task_id in held} == held


def test_a_process_that_holds_the_gil_is_killed_only_after_its_timeouts(site_with_short_leases):
    site = site_with_short_leases
    with site.running(*APP_WORKER, "--processes", "1", SILENT="0", DRAIN="1") as supervisor:
        unlimited = site.result(site.submit("pid"))
        site.submit("hold_gil")
        site.wait_for_line("starting another alongside it")
        limited = site.result(site.submit("pid"))
        site.submit("hold_gil", attempt_timeout_ms=1000)
        site.wait(lambda: not is_running(limited))

        site.result(site.submit("pid"))
        assert is_running(unlimited)
        supervisor.terminate()
        assert supervisor.wait(SECONDS) == 1 and not is_running(unlimited)


def test_a_process_that_hangs_during_its_startup_is_replaced(site):
    with site.running(*APP_WORKER, "--processes", "1", STARTUP="0.5"):
        site.wait_for_line("killed by signal 9; starting another")

        assert "has not responded" in site.log()


def test_the_health_checks_fail_while_the_worker_is_frozen(site):
    address = f"127.0.0.1:{free_port()}"
    with site.running(*APP_WORKER, "--processes", "1", "--health-addr", address):
        site.wait(lambda: probe(address, "readyz") == (200, "ok"))
        pid = site.result(site.submit("pid"))
        os.kill(pid, signal.SIGSTOP)
        site.wait(lambda: probe(address, "livez") == (503, "the worker does not respond"))

        assert probe(address, "readyz")[0] == 503
        os.kill(pid, signal.SIGCONT)
        site.wait(lambda: probe(address, "livez") == (200, "ok"))


@pytest.mark.parametrize("command", ["orbit_tasks_worker", "orbit_outbox_relay"])
def test_a_command_is_ready_only_if_its_relay_works(site, command):
    address = f"127.0.0.1:{free_port()}"
    site.shell.environ["DJANGO_SETTINGS_MODULE"] = "impatient"
    with site.running("-m", "django", command, "--health-addr", address) as process:
        site.wait_for_line("the outbox cannot be sent")
        site.wait(lambda: probe(address, "readyz") == (503, "the relay cannot send the outbox"))
        assert probe(address, "livez") == (200, "ok")
        site.shell.bash("python -m django migrate").check_returncode()

        site.wait(lambda: probe(address, "readyz") == (200, "ok"))
        process.terminate()
        assert process.wait(SECONDS) == 0, site.log()


@pytest.mark.parametrize("command", ["orbit", "orbit --processes 1", "orbit_outbox_relay"])
def test_a_relay_that_keeps_crashing_ends_the_command(site, command):
    with site.running("faulty.py", *command.split(), DJANGO_SETTINGS_MODULE="impatient") as process:
        assert process.wait(SECONDS) == 1
        assert "CommandError: the background job Relay.run crashed 5 times" in site.log()


def test_a_process_is_replaced_when_it_exceeds_max_memory(site):
    with site.running(*APP_WORKER, "--max-memory", "200"):
        small, large = site.result(site.submit("pid")), site.result(site.submit("pid", 200))
        site.wait_for_line("--max-memory is 200")

        assert small == large != site.result(site.submit("pid"))


def test_a_memory_limit_below_the_initial_size_is_reported_and_restarts_no_idle_process(site):
    with site.running(*APP_WORKER, "--max-memory", "1"):
        site.wait_for_line("orbit: worker")
        pid = site.result(site.submit("pid"))

        assert "a new process already uses" in site.log()
        assert f"-{pid}: queues" in site.log().split("replacing worker")[0]


def test_a_crashed_process_is_replaced_and_a_configuration_error_ends_the_command(site):
    with site.running(*APP_WORKER, "--processes", "1") as supervisor:
        os.kill(site.result(site.submit("pid")), signal.SIGKILL)
        site.wait_for_line("killed by signal 9; starting another in 0.5 s")
        replacement = site.result(site.submit("pid"))
        (site.folder / "broken").touch()
        os.kill(replacement, signal.SIGKILL)

        assert supervisor.wait(SECONDS) == 2
        assert "the setting is wrong" in site.log()


def test_sigterm_for_the_whole_group_drains_every_process(site):
    with site.running(*APP_WORKER, "--processes", "2") as supervisor:
        site.wait_for_line("orbit: worker", 2)
        held, _ = site.hold()
        os.killpg(supervisor.pid, signal.SIGTERM)
        site.wait_for_line("draining", 2)
        site.release()

        assert supervisor.wait(SECONDS) == 0, site.log()
        site.result(held)


@pytest.mark.parametrize("flags", [(), ("--processes", "1"), ("--reload",)], ids=["alone", "supervised", "reloading"])
def test_a_duplicated_sigterm_interrupts_nothing(site, flags):
    with site.running(*APP_WORKER, *flags) as command:
        held, pid = site.hold()
        for receiver in (command.pid, pid, command.pid):
            os.kill(receiver, signal.SIGTERM)
            time.sleep(0.05)  # The system would merge signals that are pending together.
        site.wait_for_line("draining")
        site.release()

        assert command.wait(SECONDS) == 0, site.log()
        site.result(held)


def test_a_second_sigterm_stops_at_once(site):
    with site.running(*APP_WORKER, "--processes", "1", DRAIN="600") as supervisor:
        _, pid = site.hold()
        supervisor.terminate()
        site.wait_for_line("draining")
        time.sleep(DUPLICATE_SECONDS)
        supervisor.terminate()

        assert supervisor.wait(SECONDS) == 1 and not is_running(pid)


def test_the_children_of_a_killed_supervisor_finish_their_tasks_and_exit(site):
    with site.running(*APP_WORKER, "--processes", "1") as supervisor:
        held, pid = site.hold()
        supervisor.kill()
        site.wait_for_line("draining")
        site.release()

        site.result(held)
        site.wait(lambda: not is_running(pid))


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["alone", "supervised"])
def test_a_worker_does_not_outlive_its_killed_reloader(site, flags):
    with site.running(*APP_WORKER, "--reload", *flags) as reloader:
        worker = site.result(site.submit("pid"))
        reloader.kill()

        assert eventually(lambda: not is_running(worker), SECONDS)


def test_the_reloader_restarts_the_supervisor_and_its_processes(site):
    with site.running(*APP_WORKER, "--reload", "--processes", "1") as reloader:
        old = site.result(site.submit("pid"))
        site.shell.write("changed.py", "")
        site.wait(lambda: not is_running(old))
        new = site.result(site.submit("pid"))
        reloader.terminate()

        assert reloader.wait(SECONDS) == 0 and not is_running(new)


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["alone", "supervised"])
def test_hanging_tasks_time_out_and_do_not_end_the_command(site, flags):
    with site.running(*APP_WORKER, *flags, SLOTS="1") as command:
        retried = site.ended(site.submit("hang", attempt_timeout_ms=100, retry=RetryPolicy.safe(1)))
        unsafe = site.ended(site.submit("hang", attempt_timeout_ms=100))
        site.wait_for_line("orbit: worker", 2)

        site.result(site.submit("pid"))
        assert command.poll() is None
        assert (retried.state, retried.error.code) == ("FAILED", "ATTEMPT_TIMEOUT")
        assert (unsafe.state, unsafe.error.code) == ("UNKNOWN", "ATTEMPT_TIMEOUT")


def test_a_hanging_child_process_is_killed_and_its_task_is_retried(site):
    with site.running(*APP_WORKER, SLOTS="1"):
        site.result(site.submit("pid"))
        task = site.ended(site.submit("hang_in_process", attempt_timeout_ms=3000, retry=RetryPolicy.safe(2)))

        assert (task.state, task.attempts, task.error.code) == ("FAILED", 2, "ATTEMPT_TIMEOUT")
        site.result(site.submit("pid"))


def test_a_task_that_hangs_in_a_thread_pool_does_not_spoil_the_drain(site):
    with site.running(*APP_WORKER, "--processes", "1") as supervisor:
        site.submit("hang_in_pool", attempt_timeout_ms=1000)
        site.wait((site.folder / "holding").exists)
        supervisor.terminate()

        assert supervisor.wait(SECONDS) == 0, site.log()
        assert site.log().count("reconnected") <= 1


def test_the_latest_progress_arrives_during_and_at_the_end_of_a_task(site):
    def percents():
        return [site.client.get_task(task_id).raw.get("progress", {}).get("percent") for task_id in task_ids]

    with site.running(*APP_WORKER):
        task_ids = [site.submit("count"), site.submit("count_in_process")]
        site.wait(lambda: percents() == [50, 50])
        site.release()
        site.wait_for_line("SUCCEEDED", 2)

        assert percents() == [100, 100]


def test_a_misspelled_queue_of_an_app_is_refused(site):
    site.shell.write("one.py", "from orbit_sdk import App\napp = App()\n@app.task\ndef nothing(): pass")

    output = site.shell.python(*ORBIT, "worker", "one:app", "--queue", "mial", "--processes", "2", code=2)

    assert "'mial'" in output and "default, mail" in output


def test_a_django_worker_serves_only_its_queues_also_for_tasks_that_it_discovers_late(site):
    site.shell.environ |= {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": f"{site.shell.environ['PYTHONPATH']}:."}
    site.shell.bash("python -m django migrate").check_returncode()
    enqueue = "[task.using(queue_name=name).enqueue() for name in ('default', 'mail') for task in (pid, late)]"
    program = f"import django; django.setup(); from shop.tasks import pid; from shop.late import late; {enqueue}"
    site.shell.bash(f'python -c "{program}" && python -m django orbit_outbox_relay --once').check_returncode()

    with site.running(*DJANGO_WORKER, "--queue", "mail", "--max-tasks", "1") as supervisor:
        site.wait_for_line("SUCCEEDED", 2)
        supervisor.terminate()
        assert supervisor.wait(SECONDS) == 0, site.log()
    mistake = site.shell.bash("python -m django orbit --queue mial --processes 2")

    states = Counter(
        (site.client.credentials.queue_name(task.queue_id), task.state) for task in site.client.list_tasks()
    )
    assert states == {("mail", "SUCCEEDED"): 2, ("default", "READY"): 2}
    assert mistake.returncode == 2 and "no queue 'mial'. The queues are: default, mail." in mistake.stderr
    assert sorted(queue.name for queue in site.client.list_queues()) == ["default", "mail"]


def test_an_async_django_task_is_cancelled_after_its_timeout(site):
    site.shell.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    program = "import django; django.setup(); from shop.tasks import hang; hang.enqueue()"
    site.shell.bash(f'python -m django migrate && python -c "{program}"').check_returncode()

    with site.running(*DJANGO_WORKER):
        site.wait(lambda: list(site.client.list_tasks()))
        task = site.ended(next(site.client.list_tasks()).task_id)

    assert (task.state, task.error.code) == ("FAILED", "ATTEMPT_TIMEOUT")


@pytest.mark.parametrize("flag", ["--processes", "--max-tasks", "--max-memory"])
def test_a_value_below_one_is_refused(tmp_path, flag):
    assert f"{flag} must be" in Shell(tmp_path, "", "").python(*APP_WORKER, flag, "0", code=2)
