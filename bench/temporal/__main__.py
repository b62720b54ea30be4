"""Runs empty tasks on Orbit's server and on Temporal's development server, both on SQLite."""

import argparse
import shutil
import signal
import statistics
import sys
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from bench.compare import records
from bench.compare.processes import running
from bench.compare.servers import is_listening
from bench.compare.systems import PROGRAMS
from bench.compare.testbed import python_of
from tools.environment import clean_environ
from tools.node import Node, bootstrap_command, free_port, manage
from tools.steps import ROOT

CLIENTS, SLOTS = 8, 10
WARM_UP_TASKS, TASKS = 80, 800
Settings = dict[str, str]  # the environment variables with which a program finds its server


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.temporal", description=__doc__)
    parser.add_argument("--temporal", default="temporal", metavar="FILE", help="Temporal's command-line program")
    parser.add_argument("--rounds", type=int, default=3, help="default: 3")
    options = parser.parse_args()
    if not (program := shutil.which(options.temporal)):
        parser.error(f"--temporal must be a program, but {options.temporal} is not")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    directory = ROOT / "var" / "compare"
    python, log = python_of("temporal", directory), directory / "temporal.log"
    rounds = []
    for number in range(1, options.rounds + 1):
        with tempfile.TemporaryDirectory(dir=directory) as name:
            home = Path(name)
            orbit = rate(orbit_server(home, log), Path(sys.executable), "with_orbit", home, log)
            temporal = rate(temporal_server(program, home, log), python, "with_temporal", home, log)
        rounds.append((orbit, temporal, orbit / temporal))
        show(f"Round {number}", *rounds[-1])
    show("Medians", *map(statistics.median, zip(*rounds, strict=True)))


def show(title: str, orbit: float, temporal: float, ratio: float) -> None:
    print(f"{title}: Orbit {orbit:.0f} tasks/s, Temporal {temporal:.0f} tasks/s, ratio {ratio:.2f}", flush=True)


def rate(server: AbstractContextManager[Settings], python: Path, module: str, home: Path, log: Path) -> float:
    """Return the tasks per second from the first submission to the last start. Raises MeasurementFailed."""
    starts, module = home / "starts.bin", f"bench.temporal.{module}"
    starts.write_bytes(b"")
    with server as settings:
        environ = clean_environ(**settings, COMPARE_RECORDS=str(starts), COMPARE_SLOTS=str(SLOTS))
        with (
            running([python, "-m", module], log, environ) as worker,
            running([python, "-m", f"{PROGRAMS}.client", module], log, environ, piped=True) as client,
        ):

            def run(first: int, end: int) -> float:
                began, _ = client.call("submit", first, end, CLIENTS)
                worker.wait_until(lambda: records.count_starts(starts) >= end, f"{end} tasks to start")
                return max(start.at for start in records.read_starts(starts)) - began

            run(0, WARM_UP_TASKS)
            seconds = run(WARM_UP_TASKS, WARM_UP_TASKS + TASKS)
            client.call("await_results")
    records.verify(records.read_starts(starts), WARM_UP_TASKS + TASKS)
    return TASKS / seconds


@contextmanager
def orbit_server(home: Path, log: Path) -> Iterator[Settings]:
    credentials = home / "credentials.json"
    environ = {
        "ORBIT_DATABASE_URL": f"sqlite:///{home / 'orbit.db'}",
        "ORBIT_SECRET_KEY": "a-long-key-that-only-benchmarks-ever-use",
        "ORBIT_LOG_LEVEL": "WARNING",
    }
    manage(environ, "migrate", log=log)
    manage(environ, *bootstrap_command("compare", credentials), "--queue=default", log=log)
    with Node(environ, log_name="compare-node.txt") as node:
        yield {"ORBIT_URL": node.url, "ORBIT_CREDENTIALS_FILE": str(credentials), "PYTHONPATH": str(ROOT / "sdk")}


@contextmanager
def temporal_server(program: str, home: Path, log: Path) -> Iterator[Settings]:
    """Run the server without its version check, and with the journal and the flushes that Orbit uses."""
    port = free_port()
    command = [
        *(program, "server", "start-dev", "--headless", "--ip=127.0.0.1", f"--port={port}"),
        f"--db-filename={home / 'temporal.db'}",
        *("--sqlite-pragma=journal_mode=WAL", "--sqlite-pragma=synchronous=FULL"),
        "--dynamic-config-value=frontend.enableServerVersionCheck=false",
        "--dynamic-config-value=activity.enableStandalone=true",
    ]
    with running(command, log, clean_environ(TEMPORAL_VERSION_CHECK_DISABLED="1")) as server:
        server.wait_until(lambda: is_listening(port), "Temporal to start")
        yield {"COMPARE_PORT": str(port)}


if __name__ == "__main__":
    main()
