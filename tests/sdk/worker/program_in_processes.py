"""A worker whose handlers run in processes, with `worker.run()` at its end as the guide writes it.

Given a folder, a spawned process takes its time to load it: until the file `go` is there. If the folder has the file
`no-template`, the template exits instead, so that the next process is a child.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

from orbit_sdk import Context, Worker
from orbit_sdk.worker.running import processes

processes.KILL_SECONDS = 1.0
if sys.argv[2:] and processes.is_spawned_child():
    if Path(sys.argv[2], "no-template").exists():
        Path(sys.argv[2], "no-template").unlink()
        sys.exit()
    Path(sys.argv[2], "loading").touch()
    while not Path(sys.argv[2], "go").exists():
        time.sleep(0.01)

worker = Worker.from_env(queues=["reports"], concurrency=2, name="program", drain_timeout=float(sys.argv[1]))


@worker.handler("add", process=True)
def add(ctx: Context, payload: Any) -> Any:
    return payload + 1


@worker.handler("stubborn", process=True)
def stubborn(ctx: Context, payload: Any) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    ctx.progress(1, str(os.getpid()))  # tells the test that the handler runs
    time.sleep(600)


worker.run()
