"""A worker whose handlers leave processes and buffered data behind. Its arguments are a URL and a queue."""

import multiprocessing
import os
import subprocess
import sys
import threading
import time

from orbit_sdk import Context, Worker
from orbit_sdk.worker.running import processes
from orbit_sdk.worker.supervision.process import run_unsupervised

processes.EXIT_SECONDS = float(os.environ["EXIT_SECONDS"])
worker = Worker(sys.argv[1], "orbit_test_token", queues=[sys.argv[2]], concurrency=1, drain_timeout=0.5)


@worker.handler("start processes")
def start_processes(ctx: Context, payload: None) -> None:
    multiprocessing.get_context("fork").Process(target=time.sleep, args=(120,), daemon=True).start()
    subprocess.run(["/bin/sh", "-c", "sleep 120 &"], check=True)
    detached = subprocess.Popen(["/bin/sh", "-c", "read word; echo $word"], start_new_session=True, stdout=sys.stderr)
    with detached, subprocess.Popen(["/bin/sleep", "120"], env={}):
        ctx.progress(1)


@worker.handler("buffer", process=True)
def buffer(ctx: Context, payload: None) -> None:
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(ConsoleSpanExporter(), schedule_delay_millis=600_000))
    provider.get_tracer(__name__).start_span("buffered span").end()
    sys.stdout.write("buffered text")


@worker.handler("leave thread", process=True)
def leave_thread(ctx: Context, payload: None) -> None:
    threading.Thread(target=time.sleep, args=(120,)).start()
    sys.stdout.write("a whole line\n")


if __name__ == "__main__":
    run_unsupervised(worker, json=False)
