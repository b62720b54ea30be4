"""A worker without Django whose task outlasts every drain. Run it as a program, or with `orbit worker`."""

import atexit
import os
import sys
import time
from pathlib import Path

from orbit_sdk import Worker

worker = Worker.from_env(queues=[os.environ["QUEUE"]], drain_timeout=0.2)
atexit.register(time.sleep, 1.5)


@worker.handler("export")
def export(ctx, payload):
    while True:
        Path("export.beat").touch()
        time.sleep(0.02)


if __name__ == "__main__":
    sys.exit(40 + worker.run())
