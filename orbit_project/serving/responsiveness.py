"""Keeps the event loop of a node responsive while its threads are busy.

The loop does the sockets, the timers and the order of claims for all tenants, and Python runs one thread at a time. So

- a thread that waits for its turn gets it after half a millisecond, not after five: the loop gives its turn away with
  every read and write, and would wait that long each time for threads that compute;
- the garbage collector's walks are short, because nothing else runs in the meantime.

Callers that overload the node all the same are slowed down by `throttle.py`.
"""

from __future__ import annotations

import gc
import sys
from typing import Final

SWITCH_SECONDS: Final = 0.0005
COLLECTOR_THRESHOLDS: Final = (10_000, 10, 100)


def prepare_interpreter() -> None:
    """For a process whose event loop others wait for. Call it when everything is loaded: the garbage collector never
    looks at that again. What requests leave behind is found by its short walks; those over all connections are rare."""
    sys.setswitchinterval(SWITCH_SECONDS)
    gc.collect()
    gc.freeze()
    gc.set_threshold(*COLLECTOR_THRESHOLDS)
