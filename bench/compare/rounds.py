"""Runs the systems in turns, so that a slow minute of the machine does not fall on one system alone."""

import statistics
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, product

from bench.compare import databases
from bench.compare.measurement import Measurement
from bench.compare.records import MeasurementFailed
from bench.compare.results import Result, Results
from bench.compare.servers import ServerUnavailable
from bench.compare.systems import FLEET_ENGINES, System
from bench.compare.testbed import Testbed, python_of
from bench.compare.workloads import Workload
from tests.support.mariadb import MariaDBUnavailable
from tests.support.postgres import PostgresUnavailable
from tests.support.project_environments import EnvironmentUnavailable
from tools.steps import StepFailed

UNAVAILABLE = (EnvironmentUnavailable, MariaDBUnavailable, PostgresUnavailable, ServerUnavailable)
Turn = tuple[System, Workload]


def prepare(testbed: Testbed, wanted: Iterable[Turn], results: Results) -> list[Turn]:
    """Return the turns that can run here. The reasons for skipping the others are added to the results."""
    available = []
    unavailable: set[tuple[str, str, str]] = set()
    for system, workload in wanted:
        environment, engine = workload.environment, workload.engine
        if (system.name, environment, engine) in unavailable:
            continue
        try:
            testbed.prepare(system, workload)
        except UNAVAILABLE as reason:
            unavailable.add((system.name, environment, engine))
            name = f"{system.name} on {FLEET_ENGINES[engine]}"
            results.skipped[name] = str(reason)
            print(f"Skipping {name}: {reason}", flush=True)
        else:
            available.append((system, workload))
            python = python_of(environment, testbed.directory)
            results.versions[environment] = subprocess.check_output([python, "--version"], text=True).strip()
            results.versions |= {name: testbed.servers[name].version for name in workload.servers_of(system)}
    return available


def turns(systems: Sequence[System], workloads: Sequence[Workload]) -> Iterator[Turn]:
    """Yield one round. The systems take turns at each group of consecutive workloads on one engine."""
    for _, grouped in groupby(workloads, lambda workload: workload.engine):
        for system, workload in product(systems, grouped):
            if workload.applies_to(system):
                yield system, workload


def take(measurement: Measurement, round_number: int, results: Results) -> None:
    """Take a measurement, print it and add it to the results."""
    system, workload = measurement.system.name, measurement.workload.name
    label, began = f"Round {round_number}, {system}, {workload}", time.monotonic()
    try:
        figures = measurement.take()
    except (MeasurementFailed, StepFailed, OSError, *databases.ERRORS) as failure:
        results.failures.append(f"{label}: {failure}")
        print(f"{label}: FAILED: {failure}", flush=True)
        return
    results.measured.append(Result(round_number, system, workload, figures))
    totals = {name: samples for name, samples in figures.items() if "." not in name}  # without their breakdowns
    medians = ", ".join(f"{name} {statistics.median(samples):.2f}" for name, samples in totals.items())
    print(f"{label}: {medians} ({time.monotonic() - began:.1f} s)", flush=True)
