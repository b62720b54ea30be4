"""A mock model that writes each call into a ledger, and the gates at which a measurement holds the agents."""

import fcntl
import os
import secrets
import time
from pathlib import Path

FOLDER = Path(os.environ["AGENTS_FOLDER"])
INSTANCE = os.environ["AGENTS_INSTANCE"]
TURNS = int(os.environ["AGENTS_TURNS"])
SECONDS = float(os.environ["AGENTS_MODEL_SECONDS"])
GATES = frozenset(map(int, os.environ["AGENTS_GATES"].split()))
ANSWER_BYTES = 20_000


def ask(agent: int, turn: int) -> dict[str, str]:
    """The text is random, so that no database can compress it away."""
    call = f"{agent}-{turn}-{secrets.token_hex(4)}"
    _append("calls", f"{call} {INSTANCE} {time.monotonic()}")
    time.sleep(SECONDS)
    return {"call": call, "text": secrets.token_urlsafe(ANSWER_BYTES * 3 // 4)}


def pass_gate(turn: int) -> None:
    """Wait before this turn, without using the CPU, while the measurement has the gate's lock."""
    if turn in GATES:
        _append(f"arrived-{turn}", INSTANCE)
        with (FOLDER / f"gate-{turn}").open() as gate:
            fcntl.flock(gate, fcntl.LOCK_SH)


def _append(name: str, line: str) -> None:
    # One unbuffered write is atomic, and survives a kill.
    with (FOLDER / name).open("ab", buffering=0) as file:
        file.write(f"{line}\n".encode())
