"""Restarts a command that has no supervisor, because its worker is stuck, without harm to other tasks.

Only `exec` ends a stuck thread and keeps the process ID, and it must wait for the healthy tasks. Meanwhile a *stand-in*
takes the new ones. That is the same command in a child process, with its own server under NODE. Once the restarted
worker has connected, it *relieves* the stand-in, which finishes its tasks and exits.

A stand-in reads orders from a pipe, one on each line: RELIEVE, or the seconds within which to stop. It also stops if
the pipe closes. The pipes stay open across `exec`, and an environment variable names them.
"""

import json
import math
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from orbit_sdk.contract.stop_signals import request_stop
from orbit_sdk.worker.reporting.events import logger
from orbit_sdk.worker.reporting.pulse import Beat
from orbit_sdk.worker.running.stuck import WorkerStuck
from orbit_sdk.worker.stopping.draining import Recycling
from orbit_sdk.worker.stopping.exit_reports import process_exit
from orbit_sdk.worker.worker import Worker

STATE_VARIABLE = "_ORBIT_RESTARTS"
RELIEVE = "relieve"


class StandIn(NamedTuple):
    pid: int
    pipe: int

    def send(self, order: str, *, terminates: bool = False) -> None:
        with suppress(BrokenPipeError, ProcessLookupError):  # It has exited.
            os.write(self.pipe, f"{order}\n".encode())
            if terminates:
                os.kill(self.pid, signal.SIGTERM)

    def wait(self) -> None:
        with suppress(ChildProcessError):  # Another thread has collected its status.
            os.waitpid(self.pid, 0)


def is_stand_in() -> bool:
    """Call it before `Restarts` is created, which removes the variable so that tasks do not inherit it."""
    return json.loads(os.environ.get(STATE_VARIABLE, "{}")).get("orders") is not None


class Restarts:
    """Create it before the command starts a server, which changes the environment."""

    def __init__(self, command: Sequence[str]) -> None:
        state = json.loads(os.environ.pop(STATE_VARIABLE, "{}"))
        self._command = command
        self._first_environ = dict(os.environ)
        self._orders: int | None = state.get("orders")  # the pipe that a stand-in reads
        self._stand_ins = [StandIn(*each) for each in state.get("stand_ins", ())]
        self._unrelieved = list(self._stand_ins)  # those from before the restart
        self._has_tried_stand_in = False
        self._is_stopping = False
        self._process: subprocess.Popen[bytes] | None = None  # Python warns if a running one is garbage-collected.
        self._recycling = Recycling(
            max_tasks=None,
            max_memory_mib=None,
            request_replacement=self._start_stand_in,
            pass_on_stop=self._stop_stand_ins,
            is_supervised=False,
            is_relieved=state.get("is_relieved", False),
        )
        self._set_inheritable(False)

    @property
    def is_stand_in(self) -> bool:
        return self._orders is not None

    @contextmanager
    def when_stuck(self) -> Iterator[None]:
        """After WorkerStuck, replace this process with the command. After any other end, wait for the stand-ins."""
        try:
            yield
        except BaseException as error:
            # On Windows, the new program would have another process ID.
            if isinstance(error, WorkerStuck) and sys.platform != "win32":
                self._restart()
            self._stop_stand_ins(math.inf)  # Their own drain timeout applies.
            raise
        else:
            for stand_in in self._stand_ins.copy():
                stand_in.send(RELIEVE)
        finally:
            for stand_in in self._stand_ins.copy():
                stand_in.wait()

    def attach(self, worker: Worker) -> None:
        """Let the worker use stand-ins. Call it after any fork, and after setting the worker's `on_beat`."""
        if sys.platform == "win32":
            return
        worker._recycling = self._recycling
        on_beat = worker.on_beat

        def relieve_when_connected(beat: Beat) -> None:
            on_beat(beat)
            while beat.is_connected and self._unrelieved:
                stand_in = self._unrelieved.pop()
                stand_in.send(RELIEVE)
                threading.Thread(target=self._collect, args=(stand_in,), name="orbit-stand-in", daemon=True).start()

        worker.on_beat = relieve_when_connected
        if self._orders is not None:
            threading.Thread(target=self._obey, args=(self._orders, worker), name="orbit-orders", daemon=True).start()

    def _start_stand_in(self) -> None:
        if self._has_tried_stand_in:
            return
        self._has_tried_stand_in = True
        orders, pipe = os.pipe()
        # The command has removed some variables that were meant for this process alone.
        environ = {name: value for name, value in self._first_environ.items() if name in os.environ}
        environ[STATE_VARIABLE] = json.dumps({"orders": orders})
        try:
            # Its own session protects it from the reaper, which kills this process's other children at the restart.
            process = subprocess.Popen(  # noqa: S603 (our own command)
                self._command, env=environ, stdin=subprocess.DEVNULL, pass_fds=[orders], start_new_session=True
            )
        except OSError as error:  # The system may be out of memory or processes.
            os.close(pipe)
            logger.error("no tasks start until the restart, because a second process cannot be started: %s", error)
            return
        finally:
            os.close(orders)
        self._process = process
        self._stand_ins.append(StandIn(process.pid, pipe))
        logger.warning("process %d takes new tasks until this worker has restarted", process.pid)

    def _stop_stand_ins(self, seconds: float) -> None:
        # The signal also stops one that is still starting. A second signal would cut its drain short.
        for stand_in in self._stand_ins.copy():
            stand_in.send(str(seconds), terminates=not self._is_stopping)
        self._is_stopping = True

    def _collect(self, stand_in: StandIn) -> None:
        stand_in.wait()
        self._stand_ins.remove(stand_in)  # Its pipe stays open, because another thread may be writing to it.

    def _obey(self, orders: int, worker: Worker) -> None:
        with open(orders, closefd=False) as lines:
            for line in lines:
                if line.strip() == RELIEVE:
                    self._recycling.is_relieved = True
                else:
                    worker._drain_within(float(line))
        request_stop()

    def _restart(self) -> None:
        state = {"orders": self._orders, "stand_ins": self._stand_ins, "is_relieved": self._recycling.is_relieved}
        os.environ[STATE_VARIABLE] = json.dumps(state)
        self._set_inheritable(True)
        process_exit.restart(self._command)

    def _set_inheritable(self, is_inheritable: bool) -> None:
        for pipe in (self._orders, *(stand_in.pipe for stand_in in self._stand_ins)):
            if pipe is not None:
                os.set_inheritable(pipe, is_inheritable)
