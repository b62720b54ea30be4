"""Runs the server's `orbit_embedded` command as a child process, and restarts it if it dies or hangs.

The child's standard input is its link, over which the two processes exchange lines:

1. This process sends the setup, as JSON.
2. The child reports its migrations, any obstacles, and its database: the ID, and whether it is a copy or was restored.
3. This process checks that database, and admits the child with an empty line.
4. The child reports `ready`, and serves until the link is shut down or this process dies.
5. This process may pass it sockets, on which it sends the outbox (`relay/delegation.py`).

The child also sends `alive` as a heartbeat, and is killed if it falls silent. It sends `login_refused` if its database
keeps refusing its credentials, and is then not restarted.

This process owns the listening socket, so the server keeps its port across restarts, and requests that arrive meanwhile
wait for the new child.
"""

import errno
import json
import logging
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import IO, Any, Self

from orbit_sdk.contract.supervision import Backoff, Child, describe_exit, socket_to_child
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.stopping.exit_reports import OwnNode, process_exit

_log = logging.getLogger("orbit_sdk.node")
POLL_SECONDS = 0.2
READY_POLL_SECONDS = 1.5  # replaces POLL_SECONDS once the server is ready; it sends a heartbeat every second
STOP_SECONDS_MAX = 45.0  # for a ready child to stop, before it is killed
OUTPUT_SECONDS_MAX = 10.0  # for the rest of a child's output, after its exit
SILENT_SECONDS_MAX = 15.0  # short enough for workers to renew the default lease with the next server
LOAD_SECONDS_MAX = 300.0  # until the first heartbeat, which follows the child's imports and precedes its migrations

INTERVAL_SECONDS = 2.0  # between two messages about migrations


class NodeDidNotStart(ConfigError):
    """The server exited or hung before it was ready. Its output gives the reason."""


class _NodeHangs(Exception):
    """The server has stopped reporting."""


class NodeProcess:
    """A supervised server. Entering the `with` block waits until it is ready, or raises NodeDidNotStart.

    The child writes to `log`, by default this process's standard error. The callbacks run in other threads:

    - `admit(database_id, is_copy, is_restored, obstacles)` raises ConfigError to keep a child from serving.
    - `report` gets messages about the progress of migrations.
    - `on_login_refused` gets the database's error message if, after a successful start, the database keeps refusing the
      server's credentials.
    - `on_output` gets each line of standard error, in place of `log`.
    """

    def __init__(
        self,
        server: Sequence[str],
        environ: Mapping[str, str],
        listener: socket.socket,
        setup: Mapping[str, Any],
        log: IO[bytes] | None = None,
        *,
        admit: Callable[[str, bool, bool, list[str]], None] = lambda *findings: None,
        report: Callable[[str], None] = lambda message: None,
        on_login_refused: Callable[[str], None] = lambda reason: None,
        on_output: Callable[[str], None] | None = None,
    ) -> None:
        self._command = [*server, "orbit_embedded"]
        self._environ = environ
        self._listener = listener
        self._setup = {**setup, "listener": listener.fileno(), "parent": os.getpid()}
        self._admit = admit
        self._report = report
        self._on_login_refused = on_login_refused
        self._log = log
        self._on_output = on_output
        self._early_output: list[str] = []  # the standard error until the first child is ready, to explain a failure
        self._ready = threading.Event()
        self._stopping = threading.Event()
        self._ready_child: Child | None = None
        self._ready_child_lock = threading.Lock()
        self._has_been_ready = False  # whether any child has become ready; `_ready` concerns only the current one
        self._is_login_refused = False
        self._outcome = ""  # how the last child ended, for messages
        # Only this thread starts and awaits a child, so a signal in the main thread cannot leave one behind.
        self._thread = threading.Thread(target=self._supervise, name="orbit-node", daemon=True)

    @property
    def is_ready(self) -> bool:
        return self._ready.is_set()

    def open_link(self) -> socket.socket | None:
        """Return a new socket on which the server sends the outbox, or None if no server is ready."""
        with self._ready_child_lock:
            if self._ready_child is None:
                return None
            try:
                with socket_to_child() as (link, descriptor):
                    socket.send_fds(self._ready_child.link, [b"\n"], [descriptor])
            except OSError as error:
                _log.info("The node cannot be asked to send the outbox: %s", error)
                return None
            return link

    def __enter__(self) -> Self:
        try:
            self._thread.start()  # A signal can interrupt this call after the thread has started the child.
            while not self._ready.wait(POLL_SECONDS):
                if not self._thread.is_alive():
                    raise NodeDidNotStart(f"the node did not start: it {self._outcome}")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        # If the worker has stopped while some tasks still run, the server must stay up. `process_exit` reports their
        # outcomes to it as the process exits, and only then stops it.
        if process_exit.awaits_reports and self.is_ready:
            return
        self._stopping.set()
        with self._ready_child_lock:
            if self._ready_child is not None:  # The supervising thread may be blocked until the next line.
                self._ready_child.ask_to_stop()
        if self._thread.is_alive():
            self._thread.join()

    def _supervise(self) -> None:
        # A child ignores SIGTERM, because it must outlast the worker. It inherits this thread's signal mask, so that
        # the signal cannot kill it while it is still starting.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        backoff = Backoff()
        delay = 0.0
        while not self._stopping.wait(delay):
            started_at = time.monotonic()
            self._outcome = self._run_child()
            if self._stopping.is_set() or not self._has_been_ready:
                return
            if self._is_login_refused:  # No server will follow, so requests must fail instead of waiting for one.
                self._listener.close()
                return
            delay = backoff.delay_after(time.monotonic() - started_at)
            _log.error("the Orbit node %s; restarting it in %g seconds", self._outcome, delay)

    def _run_child(self) -> str:
        """Return how the child ended, as words that follow "the node"."""
        try:
            with socket_to_child() as (link, descriptor):
                child = Child(
                    self._command,
                    link,
                    env=self._environ,
                    stdin=descriptor,
                    stdout=self._log or subprocess.DEVNULL,
                    stderr=self._log if self._on_output is None else subprocess.PIPE,
                    pass_fds=[self._listener.fileno()],
                    start_new_session=True,  # Ctrl-C must not stop the server before the worker has drained.
                )
            with link:
                reader = threading.Thread(target=self._pass_output, args=(child,), name="orbit-node-log", daemon=True)
                try:
                    reader.start()
                    self._watch(child)
                finally:
                    status = self._stop(child)
                    if reader.is_alive():
                        reader.join(OUTPUT_SECONDS_MAX)
        except _NodeHangs as error:
            return str(error)
        except ConfigError as error:
            return f"was refused: {error}"
        except OSError as error:
            return f"could not be run ({error})"
        except Exception as error:  # Without this thread, the command would keep running with no server.
            _log.exception("supervising the Orbit node failed")
            return f"could not be supervised ({error})"
        return self._describe_exit(status)

    def _describe_exit(self, status: int) -> str:
        ending = describe_exit(status)
        if status > 0 and self._early_output and not self._has_been_ready:
            return f"{ending}: " + "\n".join(self._early_output)
        return ending if status < 0 else f"{ending}; see its error above"  # A negative status means a signal.

    def _pass_output(self, child: Child) -> None:
        if child.stderr is None or self._on_output is None:
            return
        with child.stderr:
            for raw in child.stderr:
                line = raw.decode(errors="replace").rstrip()
                if not self._has_been_ready:
                    self._early_output.append(line)
                with errors_printed("passing on the node's output"):
                    self._on_output(line)

    def _watch(self, child: Child) -> None:
        progress = MigrationProgress(self._report)
        obstacles: list[str] = []
        with suppress(ConnectionError):  # The child has exited.
            child.link.sendall(json.dumps({**self._setup, "restart": self._has_been_ready}).encode() + b"\n")
            for line in self._reports(child):
                progress.follow(line)
                match line.split():
                    case ["obstacle", *_]:
                        obstacles.append(json.loads(line.removeprefix("obstacle ")))
                    case ["database" | "copy" | "restored" | "restored-copy" as kind, database_id]:
                        is_copy, is_restored = "copy" in kind, "restored" in kind
                        self._admit(database_id, is_copy, is_restored, obstacles)
                        child.link.sendall(b"\n")
                    case ["ready"]:
                        self._has_been_ready = True
                        self._ready_child = child
                        process_exit.node = OwnNode(child.pid, child.link)
                        self._ready.set()
                    case ["login_refused", *_]:
                        self._is_login_refused = True
                        self._on_login_refused(json.loads(line.partition(" ")[2]))

    def _reports(self, child: Child) -> Iterator[str]:
        """Yield the child's lines. Raises _NodeHangs after killing a silent child."""
        partial_line = ""
        silent_seconds_max = LOAD_SECONDS_MAX
        while not self._stopping.is_set() and child.poll() is None:
            poll_seconds = READY_POLL_SECONDS if self.is_ready else POLL_SECONDS
            child.link.settimeout(poll_seconds)
            try:
                received = child.link.recv(4096)
            except TimeoutError:
                child.count_silence(poll_seconds)
                if child.silent_seconds >= silent_seconds_max:
                    child.kill()
                    raise _NodeHangs(f"did not respond for {silent_seconds_max:g} seconds") from None
                continue
            if not received:
                return
            *lines, partial_line = (partial_line + received.decode()).split("\n")
            child.end_silence()
            if "alive" in lines:
                silent_seconds_max = SILENT_SECONDS_MAX
            yield from lines

    def _stop(self, child: Child) -> int:
        # A child that is still starting may be in a long migration, which it finishes first.
        seconds_max = STOP_SECONDS_MAX if self.is_ready else None
        self._ready.clear()
        process_exit.node = None
        with self._ready_child_lock:
            self._ready_child = None
        child.ask_to_stop()
        return child.wait_or_kill(seconds_max)


def listen(host: str, ports: Iterable[int]) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    ports_in_use = []
    for port in ports:
        try:
            return socket.create_server((host, port), family=family)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise ConfigError(f"the node cannot listen on {host}, port {port}: {error.strerror}") from None
            ports_in_use.append(str(port))
    raise ConfigError(f"the node cannot listen on {host}: these ports are in use: {', '.join(ports_in_use)}")


class MigrationProgress:
    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self._unreported = ""
        self._quiet_until = 0.0

    def follow(self, line: str) -> None:
        """Report the current migration, at most once in INTERVAL_SECONDS. Any later line triggers a delayed report."""
        match line.split():
            case ["migrating", number, total, name]:
                self._unreported = f"migrating Orbit's database: {number} of {total} ({name})"
            case ["migrated", total]:
                self._unreported = ""
                self._report(f"migrated Orbit's database: {total} of {total}")
        if self._unreported and time.monotonic() >= self._quiet_until:
            self._report(self._unreported)
            self._unreported = ""
            self._quiet_until = time.monotonic() + INTERVAL_SECONDS
