"""`make compare`: measures Orbit and other task queues side by side."""

import argparse
import fcntl
import json
import os
import platform
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

from bench.compare import publishing, report, rounds
from bench.compare.celery_measurement import CeleryMeasurement
from bench.compare.fleet_measurement import FleetMeasurement
from bench.compare.measurement import Measurement
from bench.compare.project_measurement import ProjectMeasurement
from bench.compare.results import Results
from bench.compare.retention_measurement import RetentionMeasurement
from bench.compare.systems import PROGRAMS, SYSTEMS, System
from bench.compare.testbed import Testbed, python_of
from bench.compare.workloads import SLOWDOWN, SLOWDOWN_MAX, WORKLOADS, Workload
from tests.support.project_environments import EnvironmentUnavailable
from tools.steps import ROOT

PAGE = ROOT / "docs" / "performance.md"
PICTURES = ROOT / "docs" / "pictures"


def main() -> int:
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    options.output.mkdir(parents=True, exist_ok=True)
    results = Results.load(options.results) if options.results else measure(options)
    tables = report.markdown(results)
    (options.output / "results.md").write_text(tables)
    print(f"\n{tables}\nThe results and logs are in {options.output}. The run took {results.seconds:.0f} s.")
    # A chart of Orbit alone compares nothing, and is not worth installing the plotting library.
    has_peers = any(not SYSTEMS[result.system].is_orbit for result in results.measured)
    charts = {part: chart for part in publishing.CHARTS if has_peers and (chart := draw_chart(part, results, options))}
    if options.publish:
        publish(results, charts)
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
    add("--copies", type=int, default=8, metavar="N", help="the most instances in a fleet (default: 8)")
    add("--slowdown", type=int, default=SLOWDOWN, metavar="N", help="of a simulated fleet (default: %(default)s)")
    add("--mysqld", type=_absolute, metavar="FILE", help="MySQL's server; without it, its workloads are skipped")
    add("--checkout", type=_absolute, default=ROOT, help="the checkout of Orbit to measure (default: this one)")
    add("--profile", choices=("gil", "wall"), help="record stacks with py-spy: of the thread with the GIL, or of all")
    add("--output", type=_absolute, default=ROOT / "var/compare/results", help="default: var/compare/results")
    add("--directory", type=_absolute, default=ROOT / "var/compare", help="keeps environments and data between runs")
    add("--results", type=_absolute, metavar="FILE", help="report on this results.json instead of measuring")
    add("--resume", action="store_true", help="take only the measurements that the results in --output lack")
    add("--publish", action="store_true", help="update the measured tables of docs/performance.md")
    options = parser.parse_args()
    if options.results and not options.results.is_file():
        parser.error(f"--results must be a file, but {options.results} is not")
    if options.resume and not (options.output / "results.json").is_file():
        parser.error(f"--resume needs an earlier run, but {options.output} has no results.json")
    if options.publish and options.profile:
        parser.error("--publish cannot be combined with --profile")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if not 1 <= options.copies <= 8:
        parser.error("--copies must be from 1 to 8")
    if not 2 <= options.slowdown <= SLOWDOWN_MAX:
        parser.error(f"--slowdown must be from 2 to {SLOWDOWN_MAX}")
    if options.mysqld and not shutil.which(options.mysqld):
        parser.error(f"--mysqld must be a program, but {options.mysqld} is not")
    if not 0.2 <= options.scale <= 100:
        parser.error("--scale must be from 0.2 to 100")
    if not (options.checkout / "sdk" / "orbit_sdk").is_dir():
        parser.error(f"--checkout must be a checkout of Orbit, but {options.checkout} has no sdk/orbit_sdk")
    return options


def measure(options: argparse.Namespace) -> Results:
    results = initial_results(options)
    began = time.monotonic() - results.seconds
    systems = [system for system in SYSTEMS.values() if system.name in options.systems]
    chosen = [workload for workload in WORKLOADS.values() if workload.name in options.workloads]
    workloads = [workload.with_copies_max(options.copies).with_slowdown(options.slowdown) for workload in chosen]
    options.directory.mkdir(parents=True, exist_ok=True)
    wanted = [
        (system, workload)
        for system, workload in rounds.turns(systems, workloads)
        if results.missing_rounds(system.name, workload)
    ]
    if not options.resume:
        for log in options.output.glob("*.log"):
            log.unlink()
    print(f"Preparing. The first run installs packages into {options.directory}.", flush=True)
    if options.profile:
        python_of("profiler", options.directory)
    with (options.directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Two runs cannot share MariaDB's data.
        with Testbed(options.checkout, options.directory, options.output, options.mysqld) as testbed:
            available = rounds.prepare(testbed, wanted, results)
            for number in range(1, options.rounds + 1):
                for system, workload in available:
                    if number not in results.missing_rounds(system.name, workload):
                        continue
                    rounds.take(_measurement(testbed, system, workload, options), number, results)
                    results.seconds = time.monotonic() - began
                    results.save(options.output / "results.json")
    return results


def initial_results(options: argparse.Namespace) -> Results:
    commit = _commit(options.checkout)
    if not options.resume:
        machine = f"{len(os.sched_getaffinity(0))} cores ({platform.machine()})"
        return Results(commit, machine, options.rounds, options.scale, options.slowdown)
    earlier = Results.load(options.output / "results.json")
    is_same_run = (earlier.commit, earlier.scale, earlier.slowdown) == (commit, options.scale, options.slowdown)
    if not is_same_run or options.rounds < earlier.rounds:
        sys.exit(
            f"--resume needs commit {earlier.commit}, --slowdown {earlier.slowdown}, "
            f"--scale {earlier.scale:g} and --rounds {earlier.rounds} or more."
        )
    return replace(earlier, rounds=options.rounds, skipped={})


def draw_chart(part: str, results: Results, options: argparse.Namespace) -> Path | None:
    name, panels_of = publishing.CHARTS[part]
    chart, panels = options.output / name, panels_of(results)
    if not panels:
        return None
    try:
        python = python_of("chart", options.directory)
    except EnvironmentUnavailable as reason:
        print(f"Skipping the chart: {reason}")
        return None
    command = [str(python), "-m", f"{PROGRAMS}.chart", str(chart)]
    subprocess.run(command, input=json.dumps(panels), text=True, cwd=ROOT, check=True)
    return chart


def publish(results: Results, charts: dict[str, Path]) -> None:
    if any(part in publishing.CHARTS and part not in charts for part in publishing.measured_parts(results)):
        sys.exit("Nothing was published: there is no chart.")
    try:
        PAGE.write_text(publishing.published(PAGE.read_text(), results))
    except ValueError as reason:
        sys.exit(f"Nothing was published: {reason}.")
    for chart in charts.values():
        shutil.copyfile(chart, PICTURES / chart.name)
    print(f"Updated {PAGE}.")


def _measurement(testbed: Testbed, system: System, workload: Workload, options: argparse.Namespace) -> Measurement:
    common = (testbed, system, workload, options.scale, options.profile)
    if workload.kind == "retention":
        return RetentionMeasurement(*common)
    if workload.kind == "fleet":
        return FleetMeasurement(*common)
    if workload.kind == "celery":
        return CeleryMeasurement(*common)
    return ProjectMeasurement(*common)


def _absolute(path: str) -> Path:
    return Path(path).resolve()


def _commit(checkout: Path) -> str:
    if not (checkout / ".git").exists():
        return "unknown"
    command = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    return subprocess.check_output(command, cwd=checkout, text=True).strip()


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("Interrupted. The finished measurements are in results.json.")
