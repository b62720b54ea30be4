"""The type of a fault, and the fault that applies to any process."""

import os
import random
import signal
import time
from collections.abc import Callable

FROZEN_SECONDS = 3.0, 9.0  # some shorter than a lease, some longer

Act = Callable[[random.Random], int | None]  # how many faults it was; None: one


def freeze(pid: int, dice: random.Random, seconds: tuple[float, float] = FROZEN_SECONDS) -> None:
    os.kill(pid, signal.SIGSTOP)
    time.sleep(dice.uniform(*seconds))
    os.kill(pid, signal.SIGCONT)
