import os
import signal
import sys
import time
from orbit_sdk import Worker

worker = Worker.from_env(queues=sys.argv[1:], concurrency=10)


@worker.handler("culprit")
def culprit(ctx, payload):
    time.sleep(0.2)
    os.kill(os.getpid(), signal.SIGKILL)


@worker.handler("harmless")
def harmless(ctx, payload):
    time.sleep(1)


worker.run()
