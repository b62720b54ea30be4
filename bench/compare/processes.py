"""Starts, watches and stops the processes of a comparison."""

import contextlib
import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.compare.records import MeasurementFailed
from tools.steps import ROOT

POLL_SECONDS = 0.02


@dataclass(frozen=True)
class Program:
    process: subprocess.Popen[str]
    log: Path

    def wait_until(self, condition: Callable[[], bool], what: str, seconds: float = 60) -> None:
        """Raise MeasurementFailed if the program exits or the time runs out before the condition holds."""
        deadline = time.monotonic() + seconds
        while not condition():
            if self.process.poll() is not None:
                raise MeasurementFailed(f"exit status {self.process.returncode} while waiting for {what}: {self.log}")
            if time.monotonic() > deadline:
                raise MeasurementFailed(f"waited {seconds:.0f} s for {what}: {self.log}")
            time.sleep(POLL_SECONDS)

    def call(self, action: str, *arguments: Any) -> tuple[float, float]:
        """Send a request to programs/client.py, and return when its work began and ended."""
        self.send(action, *arguments)
        return self.receive(action)

    def send(self, action: str, *arguments: object) -> None:
        assert self.process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # `receive` reports the missing reply.
            os.write(self.process.stdin.fileno(), json.dumps([action, *arguments]).encode() + b"\n")

    def receive(self, action: str) -> tuple[float, float]:
        assert self.process.stdout is not None
        reply = self.process.stdout.readline()
        if not reply:
            raise MeasurementFailed(f"the client exited during `{action}`: {self.log}")
        began, ended = json.loads(reply)
        return began, ended


@contextlib.contextmanager
def running(
    command: Sequence[str | Path],
    log: Path,
    environ: Mapping[str, str] | None = None,
    *,
    piped: bool = False,
    stop_signal: signal.Signals = signal.SIGTERM,
    stop_seconds: float = 10,
) -> Iterator[Program]:
    """Run a program in a process group of its own, and end the whole group with the block."""
    with log.open("a") as output:
        process = subprocess.Popen(
            command,
            cwd=ROOT,
            env=environ,
            stdin=subprocess.PIPE if piped else subprocess.DEVNULL,
            stdout=subprocess.PIPE if piped else output,
            stderr=output,
            text=True,
            start_new_session=True,
        )
    with process:
        try:
            yield Program(process, log)
        finally:
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(process.pid, stop_signal)
                process.wait(stop_seconds)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def cpu_seconds(pid: int) -> float:
    """Return the user and system time of a process and its descendants, including those that have exited."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return 0.0
    own = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
    return own + sum(cpu_seconds(child) for child in _children(pid))


def own_cpu_seconds(pid: int) -> float:
    """Return the user and system time of a running process, without any child."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    return sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK")


def machine_idle_seconds() -> float:
    """Return the average idle time of the cores that this process may use."""
    cores = {f"cpu{core}" for core in os.sched_getaffinity(0)}
    rows = [line.split() for line in Path("/proc/stat").read_text().splitlines()]
    return sum(int(row[4]) + int(row[5]) for row in rows if row[0] in cores) / len(cores) / os.sysconf("SC_CLK_TCK")


def memory_mib(pid: int) -> float:
    """Return the proportional set size of a process and its descendants, which counts shared pages once."""
    try:
        totals = Path(f"/proc/{pid}/smaps_rollup").read_text()
    except FileNotFoundError, ProcessLookupError:
        return 0.0
    own_kib = int(totals.partition("\nPss:")[2].split()[0])
    return own_kib / 1024 + sum(memory_mib(child) for child in _children(pid))


def find_child(pid: int, argument: str) -> int:
    """Return the child that was started with this argument. Raises MeasurementFailed."""
    for child in _children(pid):
        if argument in Path(f"/proc/{child}/cmdline").read_text().split("\0"):
            return child
    raise MeasurementFailed(f"no child of the worker runs `{argument}`")


def _children(pid: int) -> list[int]:
    """Linux lists children by thread. A process or a thread that has just ended has none."""
    children: list[int] = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                children += map(int, (thread / "children").read_text().split())
    return children
