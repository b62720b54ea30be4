"""Defines `Worker`. The implementation is in `runtime.py`."""

import asyncio
import os
import pickle
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any, Self, TypeVar

from orbit_sdk.client.discovered import DiscoveredCredentials
from orbit_sdk.client.queue_names import with_queue_lookup
from orbit_sdk.client.repeating import RetryBackoff
from orbit_sdk.contract.limits import CAPACITY_MAX, CAPACITY_MIN, HELLO_QUEUES_MAX, NAME_LENGTH_MAX
from orbit_sdk.contract.stop_signals import stop_signals
from orbit_sdk.credentials import Credentials, UnknownQueue
from orbit_sdk.encoding.names import checked_integer, checked_name
from orbit_sdk.encoding.redaction import Secret
from orbit_sdk.errors import ConfigError, InvalidRequest, OrbitError, UnverifiableResponse
from orbit_sdk.states import Policy
from orbit_sdk.worker.databases.django_connections import is_in_a_django_project
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.handling.decorator_order import refuse_outer_decorator
from orbit_sdk.worker.handling.handlers import Handlers, RunIn
from orbit_sdk.worker.internals import asgiref, optional, python, websockets
from orbit_sdk.worker.internals.checking import expect, require, warn
from orbit_sdk.worker.internals.django import check_django
from orbit_sdk.worker.reporting.events import EventLog
from orbit_sdk.worker.reporting.json_output import use_json_output
from orbit_sdk.worker.reporting.masking.sentry import hide_payloads
from orbit_sdk.worker.reporting.pulse import Beat
from orbit_sdk.worker.running.background import Job, in_background
from orbit_sdk.worker.running.pool import PoolOptions
from orbit_sdk.worker.running.processes import is_spawned_child
from orbit_sdk.worker.running.stuck import WorkerStuck
from orbit_sdk.worker.running.system.zombies import collecting_zombies
from orbit_sdk.worker.runtime import Runtime, RuntimeSettings
from orbit_sdk.worker.session.messages import Profile
from orbit_sdk.worker.stopping.draining import Recycling
from orbit_sdk.worker.stopping.exit_reports import limit_exit_time

F = TypeVar("F", bound=Callable[..., Any])
DEFAULT_CONCURRENCY = 10
DEFAULT_DRAIN_SECONDS = 30.0
_APP_VERSION_LENGTH_MAX = 64
BACKGROUND_JOIN_SECONDS = 5.0
PROXY_OUTAGE_SECONDS = 15.0  # How long the lookup of a queue's name tolerates responses that are not Orbit's.


class Worker:
    """Runs tasks from one or more queues.

    `concurrency` is the number of handlers that run at once. `prefetch` is the number of attempts held at once,
    running or reserved. By default that is `concurrency`, plus a small reserve while tasks are short (AGED namespaces
    only). `normal_reserved_slots` (STRICT namespaces) are reserved for tasks with priority 0 or lower.

    `drain_timeout` is how many seconds a shutdown waits for running attempts. Any that remain are reported to Orbit
    when the process exits. `tracebacks` adds a truncated traceback to the details of unexpected errors. With
    `late_results`, a handler that succeeds after its lease has expired resolves its UNKNOWN task.

        worker = Worker.from_env(queues=["reports"], concurrency=16)

        @worker.handler("object.prepare", version="v1")
        def prepare(ctx, payload): ...

        worker.run()
    """

    def __init__(
        self,
        url: str = "",
        token: str = "",
        *,
        credentials: Credentials | None = None,
        queues: Sequence[str],
        concurrency: int = DEFAULT_CONCURRENCY,
        prefetch: int | None = None,
        name: str | None = None,
        resource_keys: bool = True,
        normal_reserved_slots: int = 0,
        drain_timeout: float = DEFAULT_DRAIN_SECONDS,
        tracebacks: bool = True,
        decimals: bool = False,
        late_results: bool = True,
    ) -> None:
        token = Secret(token)  # This keeps the token out of tracebacks that show local variables.
        credentials = credentials or Credentials(url=url, token=token)
        self.concurrency = checked_integer(concurrency, "concurrency", CAPACITY_MIN, CAPACITY_MAX)
        self._keeps_reserve = prefetch is None  # An explicit `prefetch` is a fixed limit, with no reserve on top.
        prefetch = concurrency if prefetch is None else prefetch
        self.prefetch = checked_integer(prefetch, "prefetch", concurrency, CAPACITY_MAX)
        self.normal_reserved_slots = checked_integer(normal_reserved_slots, "normal_reserved_slots", 0, prefetch - 1)
        if self.normal_reserved_slots and credentials.policy is Policy.AGED:
            raise ConfigError("normal_reserved_slots has no meaning in an AGED namespace")
        self.name = checked_name(name or _default_name(), "the worker's name")
        self._app_version = _app_version()
        self.credentials = _knowing_queues(credentials, queues)
        self.queue_ids = [self.credentials.queue_id(queue) for queue in queues]
        if len(set(self.queue_ids)) != len(self.queue_ids):
            raise ConfigError("queues must not list a queue twice")
        self.resource_keys = resource_keys
        if type(late_results) is not bool:
            raise ConfigError(f"late_results must be True or False, not {late_results!r}")
        self._late_results = late_results
        if not drain_timeout >= 0:  # This also refuses NaN.
            raise ConfigError("drain_timeout must not be negative")
        self._settings = RuntimeSettings(drain_timeout, with_traceback=tracebacks, decimals=decimals)
        self.handlers = Handlers()
        self.background: list[Job] = []  # Each runs in a thread while the worker runs.
        # Lists the URLs to try after a lost connection, if servers can move. It may block, and raise ConnectionLost.
        self.find_nodes: Callable[[], Sequence[str]] | None = None
        # DiscoveredCredentials find a Django project's servers through its database. A handler's child process may not
        # have loaded Django, so they are replaced with plain credentials for one running server.
        if isinstance(self.credentials, DiscoveredCredentials):
            self.find_nodes = self.credentials.nodes.urls
            self.credentials = self.credentials.for_running_node()
        # Called regularly by the event loop, to show a supervisor or a health check that it runs.
        self.on_beat: Callable[[Beat], None] = lambda beat: None
        self._recycling: Recycling | None = None  # None unless another process can replace this one.
        self._runtime: Runtime | None = None
        self._thread: threading.Thread | None = None
        self._failure: BaseException | None = None
        self._unfinished = 0
        # `supervision/process.py` reads these two after a run, to decide how long the exit waits for threads.
        self._left_stuck_handlers = False
        self._drain_ends_at = 0.0

    @classmethod
    def from_credentials(cls, credentials: Credentials, *, queues: Sequence[str], **options: Any) -> Self:
        """Create a worker from loaded credentials. Takes the same options as the class. Raises ConfigError."""
        return cls(credentials=credentials, queues=queues, **options)

    @classmethod
    def from_credentials_file(
        cls, path: str | os.PathLike[str], *, queues: Sequence[str], url: str | None = None, **options: Any
    ) -> Self:
        """Create a worker from a file written by `orbit_bootstrap --worker-access`.

        Queues are given by name. Raises ConfigError.
        """
        return cls.from_credentials(Credentials.from_file(path, url=url), queues=queues, **options)

    @classmethod
    def from_env(cls, *, queues: Sequence[str], **options: Any) -> Self:
        """Create a worker from `ORBIT_URL` and either `ORBIT_CREDENTIALS_FILE` or `ORBIT_TOKEN`. Raises ConfigError.

        In a Django project without these variables, the worker connects to the project's server.
        """
        return cls.from_credentials(Credentials.from_env(), queues=queues, **options)

    def __repr__(self) -> str:
        return f"<Worker {self.name!r} of {self.credentials.url}, {len(self.handlers)} handlers>"

    # -- Handlers

    def handler(
        self,
        name: str,
        *,
        version: str = "v1",
        process: bool = False,
        steps: bool = False,
        reconcile: Callable[[Context, Any], object] | None = None,
        reconcile_after: float | timedelta | None = None,
    ) -> Callable[[F], F]:
        """Register a function `(ctx, payload)` under a handler name. The decorator returns the function unchanged.

        Async functions share one event loop, and other functions each run in a thread. With `process=True`, the
        function runs in a separate process and must be importable. An annotated payload (dataclass, TypedDict or
        pydantic model) is validated before the call.

        With `steps=True`, the handler can record steps (`ctx.step`). Code outside steps runs again after a lost worker,
        so submit its tasks as safe to repeat.

        `reconcile(ctx, payload)` is called when a task becomes UNKNOWN, and returns Done, NotDone or None. NotDone
        counts only after `reconcile_after` (seconds or a timedelta, five minutes by default). Raises ConfigError.
        """

        def register(function: F) -> F:
            self.handlers.add(
                function,
                name=name,
                version=version,
                process=process,
                steps=steps,
                reconcile=reconcile,
                reconcile_after=reconcile_after,
            )
            return function

        return register

    # -- Running

    def run(self, *, json: bool = False, quiet: bool = False, signals: bool = True) -> int:
        """Run until SIGTERM, SIGINT or `stop`, then drain. A signal two or more seconds later ends the drain.

        Returns the number of attempts left unfinished; 0 means a clean shutdown. Prints a line at startup and on each
        state change. `json=True` prints these lines as JSON, and `quiet=True` logs them to `orbit_sdk.worker` instead.
        `signals=False` installs no signal handlers.

        Raises WorkerRefused or ConfigError. Raises WorkerStuck after draining if handlers did not stop; let that
        exception end the process.

        Does nothing in a child process that imports this program for a `process=True` handler.
        """
        try:
            output_format = use_json_output() if json and not quiet else nullcontext()
            with output_format, collecting_zombies():
                return asyncio.run(self._work(EventLog(quiet, json), signals=signals))
        except WorkerStuck:
            limit_exit_time()  # Python's exit would otherwise wait forever for the stuck threads.
            raise

    async def run_async(self, *, json: bool = False, quiet: bool = True) -> int:
        """Like `run`, but uses the running event loop and installs no signal handlers."""
        return await self._work(EventLog(quiet, json), signals=False)

    async def _work(self, log: EventLog, *, signals: bool, ready: Callable[[], None] = lambda: None) -> int:
        """Run the worker, and return the number of unfinished attempts. `ready` is called once `stop` can be used."""
        if is_spawned_child():
            return 0
        if self._runtime is not None:
            raise ConfigError(f"{self!r} is already running")
        _check_libraries()
        self._runtime = Runtime(
            self._profile(),
            self.handlers,
            self.credentials,
            self._settings,
            log,
            self._recycling,
            self.find_nodes,
            self.on_beat,
        )
        hide_payloads()  # Sentry's events must not show the variables of Orbit's frames, which have payloads.
        jobs = ExitStack()
        jobs.enter_context(in_background(*self.background, join_seconds=BACKGROUND_JOIN_SECONDS, on_failure=self.drain))
        ready()
        try:
            with stop_signals(self.stop) if signals else nullcontext():
                return await self._runtime.run()
        finally:
            self._left_stuck_handlers = self._runtime.has_stuck_handlers
            self._drain_ends_at = self._runtime.drain_ends_at or 0.0  # Without a drain, a time that is past.
            self._runtime = None
            if self.background:
                await asyncio.to_thread(jobs.close)

    def start(self) -> Self:
        """Run in a background thread. Call `close`, or exit the `with` block, to drain. Raises ConfigError."""
        if self._thread is not None:
            raise ConfigError(f"{self!r} was already started")
        if is_spawned_child():
            raise ConfigError(
                "this program is being loaded by a child process for a handler with process=True: "
                'start the worker under `if __name__ == "__main__":`'
            )
        self._profile()  # Any ConfigError is raised here, in the caller's thread.
        ready = threading.Event()
        self._failure, self._unfinished = None, 0

        def work() -> None:
            try:
                self._unfinished = asyncio.run(self._work(EventLog(), signals=False, ready=ready.set))
            except BaseException as error:
                self._failure = error
            finally:
                ready.set()

        self._thread = threading.Thread(target=work, name=f"orbit-{self.name}", daemon=True)
        self._thread.start()
        ready.wait()
        return self

    def stop(self) -> None:
        """Start draining. A second call stops immediately. Safe to call from any thread or a signal handler."""
        self._call_soon(Runtime.stop)

    def drain(self) -> None:
        """Start draining. Unlike `stop`, this never cuts a drain short. Safe to call from any thread."""
        self._call_soon(Runtime.drain)

    def close(self) -> int:
        """Drain, wait for the background thread, and return the number of attempts left unfinished.

        Re-raises any error that stopped the worker, such as WorkerRefused.
        """
        if self._thread is None:
            return 0
        self.stop()
        return self.join()

    def join(self, timeout: float | None = None) -> int:
        """Wait for the background thread to exit. Raises TimeoutError, or the error that stopped the worker."""
        if self._thread is not None:
            self._thread.join(timeout)
            if self._thread.is_alive():
                raise TimeoutError(f"{self!r} is still running")
            self._thread = None
        if self._failure is not None:
            raise self._failure
        return self._unfinished

    def pause(self) -> None:
        """Stop taking new tasks. Running tasks continue."""
        self._call_soon(lambda runtime: runtime.pause(True))

    def resume(self) -> None:
        """Take new tasks again after `pause`."""
        self._call_soon(lambda runtime: runtime.pause(False))

    @property
    def drain_timeout(self) -> float:
        """How many seconds a shutdown waits for running attempts."""
        return self._settings.drain_timeout

    @property
    def connected(self) -> bool:
        """Whether the worker is currently connected to a node."""
        return self._runtime is not None and self._runtime.protocol.connection.is_established

    @property
    def running(self) -> int:
        """The number of handlers currently running."""
        return 0 if self._runtime is None else self._runtime.protocol.slots.running

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *error: object) -> None:
        self.close()

    def _drain_within(self, seconds: float) -> None:
        self._call_soon(lambda runtime: runtime.shutdown.drain_within(seconds))

    def _call_soon(self, action: Callable[[Runtime], None]) -> None:
        runtime = self._runtime
        if runtime is not None:
            with suppress(RuntimeError):  # The loop has just been closed.
                runtime.loop.call_soon_threadsafe(action, runtime)

    def _normal_reserved_capacity(self) -> int:
        """Return the `normal_reserved_slots` to announce, which include the capacity for prefetched tasks.

        Orbit lets urgent tasks fill all of `prefetch` except the announced number. Unless that number included the
        prefetched tasks, urgent ones could fill every slot.
        """
        reserved = self.normal_reserved_slots
        if 0 < reserved < self.concurrency:
            return reserved + self.prefetch - self.concurrency
        return reserved

    def _profile(self) -> Profile:
        """Describe this worker for the protocol. Raises ConfigError if its handlers cannot run."""
        if not len(self.handlers):
            raise ConfigError("a worker needs a handler: use @worker.handler(…)")
        for handler in self.handlers:
            refuse_outer_decorator(handler.function, "@worker.handler")
            if handler.run_in is RunIn.PROCESS:
                try:
                    pickle.dumps(handler)
                except (pickle.PicklingError, AttributeError, TypeError) as error:
                    raise ConfigError(f"{handler.label} cannot run in a separate process: {error}") from None
        reconcilers = {
            (handler.name, handler.version): handler.reconciler for handler in self.handlers if handler.reconciler
        }
        return Profile(
            worker_name=self.name,
            concurrency=self.concurrency,
            capacity=self.prefetch,
            queue_ids=self.queue_ids,
            handlers=[(handler.name, handler.version) for handler in self.handlers],
            resource_keys=self.resource_keys,
            normal_reserved_slots=self._normal_reserved_capacity(),
            max_starts=None if self._recycling is None else self._recycling.max_tasks,
            replaces_children=any(pool.routine.has_limits for pool in self._settings.pools.values()),
            keeps_reserve=self._keeps_reserve and self.prefetch == self.concurrency,
            app_version=self._app_version,
            late_results=self._late_results,
            reconcilers=reconcilers,
        )


def _app_version() -> str | None:
    version = os.environ.get("ORBIT_APP_VERSION", "").strip()
    return checked_name(version, "ORBIT_APP_VERSION", length_max=_APP_VERSION_LENGTH_MAX) if version else None


def _default_name() -> str:
    name = f"{socket.gethostname()}-{os.getpid()}"
    printable = "".join(character if character.isprintable() else "?" for character in name)
    return printable[-NAME_LENGTH_MAX:].strip()


def _knowing_queues(credentials: Credentials, queues: Sequence[str]) -> Credentials:
    """Return credentials that have these queues' IDs, asking Orbit if necessary."""
    if isinstance(queues, str) or not 1 <= len(queues) <= HELLO_QUEUES_MAX:
        raise ConfigError(f"queues must be a list of 1 to {HELLO_QUEUES_MAX} names or ids")
    try:
        for queue in queues:
            credentials = _knowing_queue(credentials, queue)
    except InvalidRequest as error:
        raise ConfigError(str(error)) from None
    return credentials


def _knowing_queue(credentials: Credentials, queue: str) -> Credentials:
    with suppress(UnknownQueue):
        _queue_id_with_retries(credentials, queue)
        return credentials
    # This copy asks Orbit for a name that it lacks, and remembers the answer in its `queues`.
    with_lookup = with_queue_lookup(credentials)
    try:
        _queue_id_with_retries(with_lookup, queue)
    except InvalidRequest:
        raise
    except OrbitError as error:
        raise ConfigError(
            f"queues: {queue!r} is not listed in a credentials file, and looking it up failed: {error}"
        ) from error
    return credentials.with_queues(with_lookup.queues)


def _queue_id_with_retries(credentials: Credentials, queue: str) -> str:
    backoff = RetryBackoff(PROXY_OUTAGE_SECONDS)
    while True:
        try:
            return credentials.queue_id(queue, place="queues")
        except UnverifiableResponse as error:
            time.sleep(backoff.delay_after(error))


def _check_libraries() -> None:
    """Check that Python and the libraries still have the private names that the worker uses."""
    warn(python.untested_version())
    require(websockets.NAMES)
    expect(python.WORKER_NAMES)
    expect(optional.names_in_use())
    if is_in_a_django_project():
        check_django()
        expect(asgiref.NAMES)


class ExtensibleWorker(Worker):
    """The worker of the Django and Celery integrations. It is a subclass so that these methods are not public API.

    The hooks from `use_pool` to `drain_within` let the Celery integration behave like `celery worker`.
    """

    adopts_queues = True  # Whether it may add queues while it runs. False if the command line names the queues.

    def may_serve(self, queue_id: str) -> bool:
        return self.adopts_queues or queue_id in self.queue_ids

    def announce(self, queue_id: str) -> None:
        """Serve `queue_id` too. The worker reconnects to send a new `hello`, and running attempts keep their leases."""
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
        """Take no task until the child processes are ready and `callback` has returned."""
        self._settings = replace(self._settings, before_connecting=callback)

    def while_draining(self, callback: Callable[[], None]) -> None:
        """Make the event loop call `callback` several times a second during a drain."""
        self._settings = replace(self._settings, while_draining=callback)

    def drain_within(self, seconds: float) -> None:
        """Drain for at most this long. Safe to call from any thread or a signal handler."""
        self._drain_within(seconds)

    @property
    def is_running(self) -> bool:
        return self._runtime is not None

    @property
    def is_draining(self) -> bool:
        runtime = self._runtime
        return runtime is not None and runtime.protocol.draining

    def child_pids(self) -> list[int]:
        runtime = self._runtime
        return [] if runtime is None else runtime.child_pids()

    def is_saturated(self) -> bool:
        """Whether the worker runs in this process and has no free slot. The outbox relay asks, from its own thread."""
        runtime = self._runtime
        return runtime is not None and runtime.protocol.slots.free <= 0
