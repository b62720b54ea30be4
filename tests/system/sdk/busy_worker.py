"""A worker that runs short tasks, and kills itself with SIGKILL once it holds a reserve.

Arguments: the queue, the number of slots, and constants for the reserve as a JSON object.
"""

import json
import os
import signal
import sys
import time
from typing import Any

from orbit_sdk import Context, Worker
from orbit_sdk.worker.session import offers

vars(offers).update(json.loads(sys.argv[3]))
worker = Worker.from_env(queues=[sys.argv[1]], concurrency=int(sys.argv[2]))


@worker.handler("h")
def handle(ctx: Context, payload: Any) -> None:
    time.sleep(0.005)
    if len(worker._runtime.protocol.slots.offers_without_slot()) >= 2:
        os.kill(os.getpid(), signal.SIGKILL)


worker.run()
