"""Measures the cost of an agent's turn on Orbit and on DBOS, and runs agents through a deploy and a kill."""

import argparse
import signal
import sys
import tempfile
from functools import partial
from pathlib import Path

from bench.agents import costs, faults
from bench.agents.runs import Run
from bench.compare import servers
from bench.compare.records import MeasurementFailed
from bench.compare.testbed import python_of
from tools.steps import ROOT

TURNS_MIN = costs.EARLY_TURN + 2 * costs.MEASURED_TURNS


def main() -> int:
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    python = python_of("project", options.directory)
    output = Path(tempfile.mkdtemp(prefix="agents-", dir=options.directory))
    print(f"The logs are in {output}.\n")
    with servers.postgres() as server:
        new_run = partial(Run, python, server, agents=options.agents, turns=options.turns)
        gates = costs.gates(options.turns)
        print(f"Milliseconds per turn, with {options.agents} agents at once:\n")
        print("| System | Turn | CPU | Of that in PostgreSQL | Between two calls |\n|---|--:|--:|--:|--:|")
        try:
            with new_run(output / "orbit", gates=gates) as run:
                run.enqueue_on_orbit()
                report("Orbit", costs.measure(run, partial(run.start_orbit, "orbit", options.agents)))
            with new_run(output / "dbos", gates=gates) as run:
                report("DBOS", costs.measure(run, run.start_dbos))
            if options.faults:
                with new_run(output / "faults", model_seconds=options.model_ms / 1000) as run:
                    print(f"\n{faults.survive(run)}")
        except MeasurementFailed as error:
            print(f"Failed: {error}", file=sys.stderr)
            return 1
    return 0


def report(system: str, measured: list[costs.Cost]) -> None:
    for cost in measured:
        cells = (cost.own_cpu_ms + cost.database_cpu_ms, cost.database_cpu_ms, cost.between_calls_ms)
        print(f"| {system} | {cost.turn} | {' | '.join(f'{cell:.2f}' for cell in cells)} |", flush=True)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.agents", description=__doc__)
    add = parser.add_argument
    add("--agents", type=int, default=20, help="default: 20")
    add("--turns", type=int, default=300, help="default: 300")
    add("--faults", action="store_true", help="then run the agents on two instances, through a deploy and a kill -9")
    add("--model-ms", type=float, default=200, help="how long a call takes with --faults (default: 200)")
    add(
        "--directory",
        type=lambda text: Path(text).absolute(),
        default=ROOT / "var/compare",
        help="default: var/compare",
    )
    options = parser.parse_args()
    if options.agents < 1 + options.faults:
        parser.error("--agents must be at least 1, or 2 with --faults")
    if options.turns < TURNS_MIN:
        parser.error(f"--turns must be at least {TURNS_MIN}")
    return options


if __name__ == "__main__":
    sys.exit(main())
