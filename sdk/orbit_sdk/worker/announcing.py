"""Makes a running worker announce handlers and queues that were added after its start."""

from orbit_sdk.errors import ConfigError
from orbit_sdk.limits import HELLO_QUEUES_MAX
from orbit_sdk.worker.runtime import TICK_SECONDS, Runtime
from orbit_sdk.worker.worker import Worker


def announce(worker: Worker, queue_id: str) -> None:
    """Serve `queue_id` too, with all of `worker.handlers`. Raises ConfigError if the worker has too many queues.

    Only `hello` carries queues and handlers, so the worker reconnects. It resumes its session, and running attempts
    keep their leases.
    """
    if queue_id not in worker.queue_ids:
        if len(worker.queue_ids) >= HELLO_QUEUES_MAX:
            raise ConfigError(f"a worker has at most {HELLO_QUEUES_MAX} queues")
        worker.queue_ids = [*worker.queue_ids, queue_id]
    worker._call_soon(_reconnect, worker)


def _reconnect(runtime: Runtime, worker: Worker) -> None:
    profile = worker._profile()
    runtime._profile = runtime.protocol._profile = profile
    if runtime._connection is None:  # A handshake with the previous `hello` may be in progress.
        runtime.loop.call_later(TICK_SECONDS, _reconnect, runtime, worker)
    else:
        runtime._cut()
