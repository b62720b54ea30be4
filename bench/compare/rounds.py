"""Runs the systems in turns, so that a slow minute of the machine does not fall on one system alone."""

import statistics
import subprocess
import time
from collections.abc import Iterator, Sequence

from bench.compare.measurement import Measurement
from bench.compare.records import MeasurementFailed
from bench.compare.results import Result, Results
from bench.compare.servers import ServerUnavailable
from bench.compare.systems import System
from bench.compare.testbed import Testbed, python_of
from bench.compare.workloads import Workload
from tests.support.mariadb import MariaDBUnavailable
from tests.support.postgres import PostgresUnavailable
from tests.support.project_environments import EnvironmentUnavailable
from tools.steps import StepFailed

UNAVAILABLE = (EnvironmentUnavailable, MariaDBUnavailable, PostgresUnavailable, ServerUnavailable)


def prepare(testbed: Testbed, systems: Sequence[System], results: Results) -> list[System]:
    """Return the systems that can run here. The reasons for skipping the others are added to the results."""
    for system in systems:
        try:
            testbed.prepare(system)
        except UNAVAILABLE as reason:
            results.skipped[system.name] = str(reason)
            print(f"Skipping {system.name}: {reason}", flush=True)
        else:
            python = python_of(system.environment, testbed.directory)
            results.versions[system.environment] = subprocess.check_output([python, "--version"], text=True).strip()
            results.versions[system.server] = testbed.servers[system.server].version
    return [system for system in systems if system.name not in results.skipped]


def turns(systems: Sequence[System], workloads: Sequence[Workload]) -> Iterator[tuple[System, Workload]]:
    """Yield one round. Delayed workloads come last, because the node must restart to connect through the proxy."""
    for delayed in (False, True):
        for system in systems:
            for workload in workloads:
                if workload.delayed == delayed and workload.applies_to(system):
                    yield system, workload


def take(measurement: Measurement, round_number: int, results: Results) -> None:
    """Take a measurement, print it and add it to the results."""
    system, workload = measurement.system.name, measurement.workload.name
    label, began = f"Round {round_number}, {system}, {workload}", time.monotonic()
    try:
        figures = measurement.take()
    except (MeasurementFailed, StepFailed) as failure:
        results.failures.append(f"{label}: {failure}")
        print(f"{label}: FAILED: {failure}", flush=True)
        return
    results.measured.append(Result(round_number, system, workload, figures))
    results.delay_ms = measurement.testbed.delay_ms
    medians = ", ".join(f"{name} {statistics.median(samples):.2f}" for name, samples in figures.items())
    print(f"{label}: {medians} ({time.monotonic() - began:.1f} s)", flush=True)
