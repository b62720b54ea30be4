"""The processes of the project `store`, and what an operator does to them during a deploy."""

import json
import socket
import subprocess
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from tests.releases.archive import ROOT
from tests.releases.deployment import LATEST, Programs, checkout_of, database_setting
from tests.releases.programs.store import journal
from tests.releases.rehearsal.customers import Customers, request
from tests.releases.rehearsal.report import Report
from tests.support.ports import free_port
from tests.support.probes import is_ready
from tests.support.waiting import eventually

SECONDS = 300.0
DRAIN_SECONDS = 5


@dataclass(frozen=True)
class Service:
    process: subprocess.Popen[bytes]
    port: int


class Site(ExitStack):
    """Two instances of `command` and two web processes. The first of `database_urls` is the project's."""

    def __init__(self, folder: Path, command: str, options: dict[str, object], database_urls: list[str]) -> None:
        super().__init__()
        self.folder = folder
        self.instances: list[Service] = []
        self.webs: list[Service] = []
        self.interrupted_exports = 0
        self._command = command
        self._database_urls = database_urls
        self._programs = Programs(checkout_of(LATEST), self.folder, url="", credentials=self.folder / "unused")
        self._programs.includes_server = True
        self._programs.environ |= {
            "DJANGO_SETTINGS_MODULE": "store.settings",
            "STORE_DATABASE": database_setting(database_urls[0]),
            "STORE_OPTIONS": json.dumps(options),
        }

    def open(self) -> None:
        """Starts the latest release's processes, the customers and the long tasks."""
        (self.folder / journal.FILE).touch()
        self._programs.run("-m", "django", "migrate", "--verbosity=0")
        self.webs = [self._start_web() for _ in range(2)]
        self.start_instances()
        self._wait_until(lambda: all(map(_is_listening, self.webs)))
        self.customers = self.enter_context(Customers([web.port for web in self.webs]))
        self.long_task_ids = request(self.webs[0].port, "long-tasks")
        self._wait_until(lambda: self._runner_of("export") and self._runner_of("render"))
        self.wait_for_orders()

    def install(self) -> None:
        """Processes that start from here on use a new environment, with the current code."""
        self._programs.checkout = ROOT
        self._programs.environ["STORE_IS_NEW"] = "1"

    def manage(self, *arguments: str) -> None:
        """Runs a command of the project during a report."""
        self.run("-m", "django", *arguments)

    def run(self, *arguments: str, **environ: str) -> None:
        """Runs Python during a report."""
        with self._programs.running(*arguments, **environ) as process:
            self._report_until(lambda: process.poll() is not None)
        assert process.returncode == 0, arguments

    def refusal_of(self, *arguments: str, **environ: str) -> str:
        """Runs Python, which must fail, and returns its error output."""
        done = self._programs.attempt(*arguments, **environ)
        assert done.returncode == 1, done.stdout + done.stderr
        return done.stderr

    def start_instances(self) -> None:
        self.instances += [self._start_instance() for _ in range(2)]
        self._wait_until(lambda: all(is_ready(instance.port) for instance in self.instances))

    def stop_instances(self, chosen: list[Service] | None = None) -> None:
        """Stops each in turn. The one with the export is last, so that the export is interrupted only once."""
        exporter = self._runner_of("export")
        instances = self.instances if chosen is None else chosen
        for instance in sorted(instances, key=lambda instance: instance.process.pid == exporter):
            self._stop_instance(instance)
        self.wait_for_orders()

    def restart_web(self, index: int) -> None:
        """Replaces a web process gracefully, as gunicorn does."""
        old, new = self.webs[index], self._start_web()
        self._wait_until(lambda: _is_listening(new))
        self.customers.switch(old.port, new.port)
        self.webs[index] = new
        old.process.terminate()
        self.wait_for_orders()

    def release(self, task: str) -> None:
        """Lets a long task end."""
        (self.folder / f"{task}.released").touch()

    def wait_for_orders(self, count: int = 2) -> None:
        """Waits until each web process has taken more orders, and one of those has run if an instance is running."""
        placed = len(self.customers.orders)

        def has_served() -> bool:
            later = {order.number for order in self.customers.orders[placed + 1 :]}
            has_run = any(entry.order in later for entry in journal.read(self.folder))
            return len(later) >= count and (has_run or not self.instances)

        self._wait_until(lambda: self.customers.failures or has_served())
        assert not self.customers.failures, self.customers.failures

    def _report_until(self, is_done: Callable[[], bool]) -> None:
        """Waits for a step beside reports. They release a table that it needs only after more orders were served."""

        def has_ended() -> bool:
            for report in reports:
                if tables := report.awaited_tables():
                    print(f"A schema change waits for the report on {sorted(tables)}.")
                    self.wait_for_orders()
                    report.release(tables)
            return is_done()

        with ExitStack() as stack:
            reports = [stack.enter_context(Report(url)) for url in self._database_urls]
            self._wait_until(has_ended)

    def _stop_instance(self, instance: Service) -> None:
        """`render` ends during the drain, and `export` outlasts it."""
        self.instances.remove(instance)
        instance.process.terminate()
        if self._has_run("render", instance):
            self.release("render")
        status = instance.process.wait(SECONDS)
        if self._has_run("export", instance):
            self.interrupted_exports += 1
        else:
            assert status == 0, f"{instance} exited with {status}"

    def _start_instance(self) -> Service:
        port = free_port()
        options = (f"--drain-timeout={DRAIN_SECONDS}", f"--health-addr=127.0.0.1:{port}")
        return Service(self.enter_context(self._programs.running("-m", "django", self._command, *options)), port)

    def _start_web(self) -> Service:
        port = free_port()
        return Service(self.enter_context(self._programs.running("-m", "store.web", str(port))), port)

    def _runner_of(self, task: str) -> int | None:
        """The process that began the task first."""
        return next((entry.pid for entry in journal.read(self.folder) if entry.task == task), None)

    def _has_run(self, task: str, instance: Service) -> bool:
        return any((entry.task, entry.pid) == (task, instance.process.pid) for entry in journal.read(self.folder))

    def _wait_until(self, condition: Callable[[], object]) -> None:
        """Fails as soon as a process that should run has exited."""

        def is_met() -> object:
            exited = [service for service in self.instances + self.webs if service.process.poll() is not None]
            assert not exited, exited
            return condition()

        eventually(is_met, SECONDS)


def _is_listening(web: Service) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", web.port)) == 0
