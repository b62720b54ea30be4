"""The type of a fault, and the faults that apply to any process."""

import os
import random
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

FROZEN_SECONDS = 3.0, 9.0  # some shorter than a lease, some longer

Act = Callable[[random.Random], int | None]  # how many faults it was; None: one


def freeze(pid: int, dice: random.Random, seconds: tuple[float, float] = FROZEN_SECONDS) -> None:
    os.kill(pid, signal.SIGSTOP)
    time.sleep(dice.uniform(*seconds))
    os.kill(pid, signal.SIGCONT)


def send_signal(process: subprocess.Popen[bytes], number: int, *, to_children: bool) -> None:
    if process.poll() is None:
        for pid in with_descendants(process.pid) if to_children else [process.pid]:
            with suppress(ProcessLookupError):
                os.kill(pid, number)


def with_descendants(pid: int) -> list[int]:
    children: list[str] = []
    with suppress(FileNotFoundError, ProcessLookupError):  # The process has exited.
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):  # Only this thread has.
                children += (thread / "children").read_text().split()
    return [pid, *(descendant for child in children for descendant in with_descendants(int(child)))]
