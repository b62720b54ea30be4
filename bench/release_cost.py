"""Compares the server's cost of a task without options with that in a recorded release.

`python -m bench.release_cost COMMIT`

Each version has a process and a database on a private PostgreSQL. CPU time includes the process and the database.
"""

import argparse
import os
import statistics
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

from bench.compare import servers
from bench.compare.databases import PostgreSQL
from bench.compare.processes import Program, cpu_seconds, running
from tests.releases.archive import RECORDED, unpack
from tools.environment import clean_environ
from tools.steps import ROOT

ROUNDS, TASKS = 30, 100
CALLER = """
from pathlib import Path
import django
from django.core.management import call_command

django.setup()
call_command("migrate", verbosity=0)
from tasks_app.domain.tasks.queries import reads
from tests.support.domain.query_costs import statements
from tests.tasks_app import factories

tenant = factories.make_tenant()

def run(tasks, report=None):
    with statements() as sent:
        for _ in range(tasks):
            factories.finish(offer := factories.running(tenant))
            assert reads.get(tenant.principal, offer.task.task_id).state == "SUCCEEDED"
    if report:
        Path(report).write_text(f"{len(sent) / tasks:.2f} statements per task in {Path(reads.__file__).parents[3]}")
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", choices=sorted(path.stem for path in RECORDED.glob("*.txt")))
    release = parser.parse_args().release
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="orbit-release-cost-")))
        (folder / "caller.py").write_text(CALLER)
        checkouts = {"released": unpack(release, folder / "release"), "checkout": ROOT}
        server = stack.enter_context(servers.postgres())
        callers = {name: _start(stack, name, checkout, folder, server.port) for name, checkout in checkouts.items()}
        for name, caller in callers.items():
            caller.call("run", TASKS)  # This fills the caches.
            caller.call("run", TASKS, str(report := folder / name))
            print(f"{name}: {report.read_text()}", flush=True)
        ratios = []
        for number in range(ROUNDS):
            seconds = {name: _round(callers[name], server.pid) for name in sorted(callers, reverse=number % 2 == 0)}
            ratios.append(seconds["checkout"] / seconds["released"])
    low, median, high = statistics.quantiles(ratios)
    print(f"CPU time: {median:.2f} times that of {release} (quartiles {low:.2f} and {high:.2f})")


def _start(stack: ExitStack, name: str, checkout: Path, folder: Path, port: int) -> Program:
    stack.enter_context(closing(PostgreSQL(port, name))).create()
    environ = clean_environ(
        PYTHONPATH=os.pathsep.join(map(str, [folder, checkout, ROOT])),
        DJANGO_SETTINGS_MODULE="orbit_project.settings",
        ORBIT_DATABASE_URL=f"postgresql://orbit@127.0.0.1:{port}/{name}",
        ORBIT_SECRET_KEY="a-long-key-that-only-benchmarks-ever-use",
    )
    command = [sys.executable, "-P", "-m", "bench.compare.programs.client", "caller"]
    log = ROOT / "var" / f"release-cost-{name}.log"
    log.parent.mkdir(exist_ok=True)
    return stack.enter_context(running(command, log, environ, piped=True))


def _round(caller: Program, database_pid: int) -> float:
    pids = caller.process.pid, database_pid
    before = sum(map(cpu_seconds, pids))
    caller.call("run", TASKS)
    return sum(map(cpu_seconds, pids)) - before


if __name__ == "__main__":
    main()
