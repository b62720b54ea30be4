"""Defines a worker that can announce handlers and queues that were added after it started."""

from collections.abc import Callable
from dataclasses import replace

from orbit_sdk.errors import ConfigError
from orbit_sdk.limits import HELLO_QUEUES_MAX
from orbit_sdk.worker.running.pool import PoolOptions
from orbit_sdk.worker.worker import Worker


class ExtensibleWorker(Worker):
    """The worker of the Django integration. This is a subclass so that `announce` is not part of the public API."""

    adopts_queues = True  # False if the command line names the queues.

    def may_serve(self, queue_id: str) -> bool:
        """Whether this worker serves the queue, or is allowed to add it."""
        return self.adopts_queues or queue_id in self.queue_ids

    def announce(self, queue_id: str) -> None:
        """Serve `queue_id` too, with all of `handlers`. Raises ConfigError if the worker has too many queues.

        Only `hello` carries queues and handlers, so the worker reconnects. It resumes its session, and running attempts
        keep their leases.
        """
        if not self.may_serve(queue_id):
            raise ConfigError("it serves only the queues named with --queue")
        if queue_id not in self.queue_ids:
            if len(self.queue_ids) >= HELLO_QUEUES_MAX:
                raise ConfigError(f"a worker has at most {HELLO_QUEUES_MAX} queues")
            self.queue_ids = [*self.queue_ids, queue_id]
        profile = self._profile()
        self._call_soon(lambda runtime: runtime.announce(profile))

    def use_pool(self, version: str, options: PoolOptions) -> None:
        """Give the handlers of this version their own child processes."""
        self._settings = replace(self._settings, pools={**self._settings.pools, version: options})

    def before_connecting(self, callback: Callable[[], None]) -> None:
        """Take no task until the children are ready and `callback` has returned."""
        self._settings = replace(self._settings, before_connecting=callback)

    def while_draining(self, callback: Callable[[], None]) -> None:
        """The event loop calls `callback` several times a second during a drain."""
        self._settings = replace(self._settings, while_draining=callback)

    def drain_within(self, seconds: float) -> None:
        """Drain for at most this long. Safe to call from any thread or a signal handler."""
        self._call_soon(lambda runtime: runtime.shutdown.drain_within(seconds))

    @property
    def is_running(self) -> bool:
        return self._runtime is not None

    @property
    def has_running_tasks(self) -> bool:
        runtime = self._runtime
        return runtime is not None and runtime.protocol.slots.running > 0

    @property
    def is_draining(self) -> bool:
        runtime = self._runtime
        return runtime is not None and runtime.protocol.draining

    def child_pids(self) -> list[int]:
        runtime = self._runtime
        return [] if runtime is None else runtime.child_pids()

    def is_saturated(self) -> bool:
        """Whether the worker runs in this process and has no free slot. Any thread may ask."""
        runtime = self._runtime
        return runtime is not None and runtime.protocol.slots.free <= 0
