"""Starts the child processes of Celery on Orbit before a measurement, as Celery's own worker does by itself."""

import tempfile
import time
from pathlib import Path

from bench.compare.processes import Program

START_SECONDS_MAX = 300
SETTLE_SECONDS = 0.5  # for the results of the tasks that started the children


def start_children(worker: Program, client: Program, slots: int) -> None:
    """Orbit starts a child only when all others are busy, so each slot gets a task that waits for the rest."""
    with tempfile.NamedTemporaryFile() as file:
        arrivals = Path(file.name)
        client.call("occupy_slots", file.name, slots)
        worker.wait_until(lambda: arrivals.stat().st_size >= slots, f"{slots} child processes", START_SECONDS_MAX)
    time.sleep(SETTLE_SECONDS)
