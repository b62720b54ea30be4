"""A worker that runs short tasks, and kills itself with SIGKILL once it holds a reserve. Arguments: QUEUE SLOTS."""

import os
import signal
import sys
import time
from typing import Any

from orbit_sdk import Context, Worker

worker = Worker.from_env(queues=[sys.argv[1]], concurrency=int(sys.argv[2]))


@worker.handler("h")
def handle(ctx: Context, payload: Any) -> None:
    time.sleep(0.005)
    if len(worker._runtime.protocol.slots.offers_without_slot()) >= 2:
        os.kill(os.getpid(), signal.SIGKILL)


worker.run()
