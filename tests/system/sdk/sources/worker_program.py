import sys
import time
from orbit_sdk import Worker

worker = Worker.from_env(queues=[sys.argv[1]], concurrency=2)


@worker.handler("h")
def handle(ctx, payload):
    ctx.progress(1, "runs")
    time.sleep(60)


worker.run(quiet=True)
