"""Runs the agents on two instances of Orbit, through a rolling deploy and a `kill -9`."""

import os
import re
import signal
import time
from collections import Counter

from bench.agents.ledger import paid_twice, read_calls
from bench.agents.runs import WAIT_SECONDS_MAX, Run
from bench.compare.processes import Program
from bench.compare.records import MeasurementFailed

CALL_ID = re.compile(r"\d+-\d+-[0-9a-f]{8}")
POLL_SECONDS = 0.2  # Each poll reads the ledger or the database.


def survive(run: Run) -> str:
    """Return a summary. Raises MeasurementFailed if an agent fails, or if a recorded call is paid again."""
    slots = (run.agents + 1) // 2
    run.enqueue_on_orbit()
    instances = {name: run.start_orbit(name, slots) for name in ("old-1", "old-2")}

    def wait_for_calls(share: float, program: Program) -> None:
        def has_enough() -> bool:
            time.sleep(POLL_SECONDS)
            return run.lines("calls") >= share * run.agents * run.turns

        program.wait_until(has_enough, f"{share:.0%} of the calls", WAIT_SECONDS_MAX)

    for number, share in ((1, 0.2), (2, 0.35)):
        old = instances[f"old-{number}"]
        wait_for_calls(share, old)
        instances[f"new-{number}"] = run.start_orbit(f"new-{number}", slots)
        old.process.send_signal(signal.SIGTERM)
        old.process.wait(WAIT_SECONDS_MAX)

    wait_for_calls(0.7, instances["new-1"])
    killed = read_calls(run.folder)[-1].instance  # It is certainly at work.
    os.killpg(instances[killed].process.pid, signal.SIGKILL)
    restarted = run.start_orbit("restarted", slots)

    def have_all_ended() -> bool:
        time.sleep(POLL_SECONDS)
        return not run.database.number("SELECT COUNT(*) FROM orbit.orbit_task WHERE finished_at IS NULL")

    restarted.wait_until(have_all_ended, "all agents to end", WAIT_SECONDS_MAX)
    return _checked(run, killed)


def _checked(run: Run, killed: str) -> str:
    tasks = run.database.query("SELECT state, result FROM orbit.orbit_task")
    states = Counter(state for state, _ in tasks)
    if states != {"SUCCEEDED": run.agents}:
        raise MeasurementFailed(f"not all agents have succeeded: {dict(states)}")
    used_ids = {call_id for _, result in tasks for call_id in CALL_ID.findall(result)}
    calls = read_calls(run.folder)
    if len(used_ids) != run.agents * run.turns:
        raise MeasurementFailed(f"the agents have used {len(used_ids)} answers, not {run.agents * run.turns}")
    if wasted := paid_twice(calls, used_ids, killed):
        raise MeasurementFailed(f"{len(wasted)} calls were paid twice, such as {wasted[0].call_id}")

    attempts = Counter(state for (state,) in run.database.query("SELECT state FROM orbit.orbit_attempt"))
    handed_back, lost = attempts["WAITING"], attempts["LOST"]
    if not handed_back or not lost:
        raise MeasurementFailed("the deploy or the kill has interrupted no agent: raise --model-ms")
    return (
        f"{run.agents} agents of {run.turns} turns succeeded, and no recorded call was paid twice. "
        f"The deploy moved {handed_back}. The kill stopped {lost}, and cost {len(calls) - len(used_ids)} calls."
    )
