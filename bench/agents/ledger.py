"""Reads the mock model's ledger, and checks it against the answers that the agents have used."""

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple


class Call(NamedTuple):
    call_id: str
    agent: int
    turn: int
    instance: str
    began_at: float


def read_calls(folder: Path) -> list[Call]:
    calls = []
    for line in (folder / "calls").read_text().splitlines():
        call_id, instance, began_at = line.split()
        agent, turn, _ = call_id.split("-")
        calls.append(Call(call_id, int(agent), int(turn), instance, float(began_at)))
    return calls


def paid_twice(calls: Sequence[Call], used_ids: Collection[str], killed_instance: str) -> list[Call]:
    """Return the calls whose answer was not used, although no kill has interrupted them.

    An agent records each answer before its next call. So a kill can only cost its last call in the killed instance, and
    only if that turn had no earlier answer.
    """
    last_before_kill = {call.agent: call for call in calls if call.instance == killed_instance}
    answered: set[tuple[int, int]] = set()
    wasted = []
    for call in calls:
        if call.call_id in used_ids:
            answered.add((call.agent, call.turn))
        elif last_before_kill.get(call.agent) != call or (call.agent, call.turn) in answered:
            wasted.append(call)
    return wasted
