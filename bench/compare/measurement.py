"""The base class of measurements. A measurement runs one workload on one system."""

import signal
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from bench.compare.processes import running
from bench.compare.systems import System
from bench.compare.testbed import Testbed, python_of
from bench.compare.workloads import Workload

Figures = dict[str, list[float]]  # the samples of each figure, of which most have only one


@dataclass(frozen=True)
class Measurement(ABC):
    testbed: Testbed
    system: System
    workload: Workload
    scale: float = 1.0
    profile: str | None = None  # "gil" or "wall"

    @abstractmethod
    def take(self) -> Figures:
        """Run the workload and return its figures. Raises MeasurementFailed."""

    @contextmanager
    def _profiling(self, pids: dict[str, int]) -> Iterator[None]:
        """With `--profile`, write each process's stacks to a file in the collapsed format of flame graph tools."""
        with ExitStack() as profilers:
            for role, pid in pids.items() if self.profile else ():
                py_spy = python_of("profiler", self.testbed.directory).with_name("py-spy")
                stacks = self.testbed.output / f"{self.system.name}-{self.workload.name}-{role}.stacks"
                options = ["--format=raw", "--nonblocking", "--subprocesses", "--threads", "--rate=200"]
                selection = "--gil" if self.profile == "gil" else "--idle"
                command = [str(py_spy), "record", f"--pid={pid}", f"--output={stacks}", *options, selection]
                profilers.enter_context(running(command, stacks.with_name("py-spy.log"), stop_signal=signal.SIGINT))
            yield
