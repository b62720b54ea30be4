"""`make compare`: measures Orbit and other task queues side by side."""

import argparse
import fcntl
import os
import platform
import signal
import subprocess
import sys
import time
from pathlib import Path

from bench.compare import rounds
from bench.compare.measurement import Measurement
from bench.compare.results import Results
from bench.compare.systems import SYSTEMS
from bench.compare.testbed import Testbed, python_of
from bench.compare.workloads import WORKLOADS
from tools.steps import ROOT


def main() -> int:
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    results = measure(options)
    return 1 if results.failures or not results.measured else 0


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.compare", description=__doc__)
    add = parser.add_argument
    add("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), metavar="NAME", help="any of: %(choices)s")
    add(
        "--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), metavar="NAME", help="any of: %(choices)s"
    )
    add("--rounds", type=int, default=3, help="default: 3")
    add("--scale", type=float, default=1.0, help="multiplies the length of each measurement (default: 1)")
    add("--checkout", type=_absolute, default=ROOT, help="the checkout of Orbit to measure (default: this one)")
    add("--profile", choices=("gil", "wall"), help="record stacks with py-spy: of the thread with the GIL, or of all")
    add("--output", type=_absolute, default=ROOT / "var/compare/results", help="default: var/compare/results")
    add("--directory", type=_absolute, default=ROOT / "var/compare", help="keeps environments and data between runs")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if not 0.2 <= options.scale <= 100:
        parser.error("--scale must be from 0.2 to 100")
    if not (options.checkout / "sdk" / "orbit_sdk").is_dir():
        parser.error(f"--checkout must be a checkout of Orbit, but {options.checkout} has no sdk/orbit_sdk")
    return options


def measure(options: argparse.Namespace) -> Results:
    began = time.monotonic()
    machine = f"{len(os.sched_getaffinity(0))} cores ({platform.machine()})"
    results = Results(_commit(options.checkout), machine, options.rounds)
    systems = [system for system in SYSTEMS.values() if system.name in options.systems]
    workloads = [workload for workload in WORKLOADS.values() if workload.name in options.workloads]
    for folder in (options.directory, options.output):
        folder.mkdir(parents=True, exist_ok=True)
    for log in options.output.glob("*.log"):
        log.unlink()
    print(f"Preparing. The first run installs packages into {options.directory}.", flush=True)
    if options.profile:
        python_of("profiler", options.directory)
    with (options.directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Two runs cannot share MariaDB's data.
        with Testbed(options.checkout, options.directory, options.output) as testbed:
            available = rounds.prepare(testbed, systems, results)
            for number in range(1, options.rounds + 1):
                for system, workload in rounds.turns(available, workloads):
                    rounds.take(Measurement(testbed, system, workload, options.scale, options.profile), number, results)
                    results.seconds = time.monotonic() - began
                    results.save(options.output / "results.json")
    return results


def _absolute(path: str) -> Path:
    return Path(path).resolve()


def _commit(checkout: Path) -> str:
    if not (checkout / ".git").exists():
        return "unknown"
    command = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    return subprocess.check_output(command, cwd=checkout, text=True).strip()


if __name__ == "__main__":
    sys.exit(main())
