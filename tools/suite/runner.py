"""Runs parts of the suite side by side, so that one uses the processor while another waits for its nodes."""

import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from tools.steps import LOGS, ROOT, emptied, relative
from tools.suite import reruns
from tools.suite.parts import Part
from tools.suite.preparation import installation_for, start_engine
from tools.suite.summary import Result
from tools.suite.wheels import Installation

PROCESSES_MAX = 5
POLL_SECONDS = 0.2
STOP_SECONDS_MAX = 25


def run(parts: Sequence[Part], arguments: Sequence[str]) -> list[Result]:
    """Run the parts, and then each failed file once more. Nothing runs again if pytest was given arguments."""
    with ExitStack() as stack:
        environs = {server: start_engine(*server, stack) for server in dict.fromkeys(part.server for part in parts)}
        results = dict(_run_side_by_side(parts, environs, arguments))
        for part, result in results.items():
            for file in [] if arguments else reruns.files_to_rerun(result):
                [(_, result.reruns[file])] = _run_side_by_side([reruns.alone(part, file)], environs, arguments)
    return list(results.values())


def _run_side_by_side(
    parts: Sequence[Part], environs: Mapping[tuple[str, str], Mapping[str, str]], arguments: Sequence[str]
) -> Iterator[tuple[Part, Result]]:
    """Yield each part's result as it ends. Print pytest's output if a part fails, or if pytest was given arguments."""
    with ExitStack() as stack:
        waiting = sorted(parts, key=lambda part: part.is_serial)
        builder = ThreadPoolExecutor(1)  # Later parts' environments are downloaded while the first parts run.
        stack.callback(builder.shutdown, cancel_futures=True)
        builds = {part: builder.submit(installation_for, part) for part in waiting}
        running: list[Pytest] = []
        while waiting or running:
            if waiting and builds[waiting[0]].done() and can_start(waiting[0], [one.part for one in running]):
                part = waiting.pop(0)
                running.append(Pytest(part, builds[part].result(), environs[part.server], arguments))
                stack.callback(running[-1].stop)
                print(f" started  {part.name:<36}  log: {relative(running[-1].log)}")
            time.sleep(POLL_SECONDS)
            for ended in [one for one in running if one.has_ended()]:
                running.remove(ended)
                result = ended.result()
                if result.has_failed or (arguments and result.counts):
                    ended.print_log()
                print(result.line())
                yield ended.part, result


def can_start(part: Part, running: Sequence[Part]) -> bool:
    if running and any(one.is_serial for one in (part, *running)):
        return False
    return sum(max(1, one.processes) for one in (part, *running)) <= PROCESSES_MAX


def names_paths(arguments: Sequence[str]) -> bool:
    return any((ROOT / argument.partition("::")[0]).exists() for argument in arguments)


class Pytest:
    """The process that runs one part."""

    def __init__(self, part: Part, orbit: Installation, environ: Mapping[str, str], arguments: Sequence[str]) -> None:
        self.part = part
        stem = "-".join(re.findall(r"\w+", f"test {part.name.lower()}"))
        self.log = emptied(LOGS / f"{stem}.txt")
        self._report = self.log.with_suffix(".xml")
        self._report.unlink(missing_ok=True)
        self._began = time.monotonic()
        # The tests of a file may share a node and its data, so they stay together and in order.
        sharing = ("-n", str(part.processes), "--dist", "loadfile", "--no-loadscope-reorder")
        reporting = ("-q", "-rsfE", f"--junit-xml={self._report}", "-o", f"cache_dir=.pytest_cache/{stem}")
        paths = () if names_paths(arguments) else part.paths
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [orbit.python, "-m", "pytest", "-m", part.selection, *sharing, *reporting, *paths, *arguments],
                env={**environ, "ORBIT_TEST_DJANGO": part.django},
                cwd=orbit.folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,  # `stop()` passes Ctrl-C on. A second signal would interrupt pytest's cleanup.
            )

    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def result(self) -> Result:
        result = Result(self.part.name, self._process.returncode, time.monotonic() - self._began)
        if self._report.exists():
            result.read_report(self._report)
        return result

    def print_log(self) -> None:
        print(f"\n== {self.part.name}\n{self.log.read_text(errors='replace')}")

    def stop(self) -> None:
        """Interrupt the part if it is still running, and print what it has found so far."""
        if self.has_ended():
            return
        os.killpg(self._process.pid, signal.SIGINT)
        try:
            self._process.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        self.print_log()
