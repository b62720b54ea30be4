"""Measures the cost of a turn. All agents stop at a gate before and after the measured turns."""

import fcntl
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median

from bench.agents.ledger import read_calls
from bench.agents.runs import WAIT_SECONDS_MAX, Run
from bench.compare.processes import Program, cpu_seconds

EARLY_TURN = 30
MEASURED_TURNS = 20


@dataclass(frozen=True)
class Cost:
    """Milliseconds for one turn."""

    turn: int
    own_cpu_ms: float
    database_cpu_ms: float
    between_calls_ms: float


def windows(turns: int) -> dict[int, range]:
    """Return the turns that are measured for the early turn and for the last."""
    lasts = {EARLY_TURN: EARLY_TURN + MEASURED_TURNS // 2, turns: turns}
    return {turn: range(last - MEASURED_TURNS + 1, last + 1) for turn, last in lasts.items()}


def gates(turns: int) -> list[int]:
    return sorted({turn for window in windows(turns).values() for turn in (window.start, window.stop)})


def measure(run: Run, start: Callable[[], Program]) -> list[Cost]:
    locks = {turn: run.enter_context((run.folder / f"gate-{turn}").open("w")) for turn in gates(run.turns)}
    for lock in locks.values():
        fcntl.flock(lock, fcntl.LOCK_EX)
    program = start()
    cpu_at = {}
    for turn, lock in locks.items():
        _await_agents(run, program, turn)
        cpu_at[turn] = (cpu_seconds(program.process.pid), cpu_seconds(run.server.pid))
        lock.close()

    began_at = {(call.agent, call.turn): call.began_at for call in read_calls(run.folder)}
    costs = []
    for turn, window in windows(run.turns).items():
        measured = run.agents * len(window)
        pairs = zip(cpu_at[window.start], cpu_at[window.stop], strict=True)
        own_ms, database_ms = (1000 * (after - before) / measured for before, after in pairs)
        gaps = [began_at[agent, one] - began_at[agent, one - 1] for agent in range(run.agents) for one in window[1:]]
        costs.append(Cost(turn, own_ms, database_ms, 1000 * median(gaps)))
    return costs


def _await_agents(run: Run, program: Program, turn: int) -> None:
    program.wait_until(lambda: run.lines(f"arrived-{turn}") >= run.agents, f"turn {turn}", WAIT_SECONDS_MAX)
