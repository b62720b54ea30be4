"""Compares the server's cost of a task without options with that in the latest release.

`python -m bench.release_cost`

Each version has a process and a database on a private PostgreSQL. CPU time includes the process and the database.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

from bench.compare import servers
from bench.compare.databases import PostgreSQL
from bench.compare.processes import Program, cpu_seconds, running
from tests.releases.archive import latest, unpack
from tools.environment import clean_environ
from tools.steps import ROOT

ROUNDS, TASKS = 30, 100


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    release = latest()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="orbit-release-cost-")))
        checkouts = {"released": _unpack_with_tests(release, folder), "checkout": ROOT}
        server = stack.enter_context(servers.postgres())
        callers = {name: _start(stack, name, checkout, server.port) for name, checkout in checkouts.items()}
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


def _unpack_with_tests(release: str, folder: Path) -> Path:
    """Adds the release's own test factories from git, because today's call functions that it may lack."""
    tests = subprocess.run(["git", "archive", release, "tests"], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    subprocess.run(["tar", "-x"], input=tests, cwd=folder, check=True)
    return unpack(release, folder)


def _start(stack: ExitStack, name: str, checkout: Path, port: int) -> Program:
    stack.enter_context(closing(PostgreSQL(port, name))).create()
    environ = clean_environ(
        PYTHONPATH=os.pathsep.join(map(str, [checkout, ROOT])),
        DJANGO_SETTINGS_MODULE="orbit_project.settings",
        ORBIT_DATABASE_URL=f"postgresql://orbit@127.0.0.1:{port}/{name}",
        ORBIT_SECRET_KEY="a-long-key-that-only-benchmarks-ever-use",
    )
    command = [sys.executable, "-P", "-m", "bench.compare.programs.client", "bench.release_cost_caller"]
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
