"""Prints the progress of `make` commands step by step, and explains failures."""

import contextlib
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LOGS = ROOT / "var" / "log"
LOG_TAIL_LINES = 15
DOCTOR = "make doctor"


class StepFailed(Exception):
    """A step failed. Has a one-sentence `cause`, the command to run next, and the log if there is one."""

    def __init__(self, cause: str, *, next_command: str = DOCTOR, log: Path | None = None) -> None:
        self.cause = cause
        self.next_command = next_command
        self.log = log
        self.step = ""
        super().__init__(cause)


def relative(path: Path) -> str:
    """A path as a person in the project's folder would type it."""
    return str(path.relative_to(ROOT) if path.is_relative_to(ROOT) else path)


def emptied(log: Path) -> Path:
    log.parent.mkdir(parents=True, exist_ok=True)
    log.write_text("")
    return log


@dataclass
class Step:
    """One step under way; `result` is what its line says when it is done."""

    result: str = ""
    note: str = ""


class Steps:
    """Numbered steps on the terminal."""

    def __init__(self, title: str, total: int) -> None:
        sys.stdout.reconfigure(errors="replace", line_buffering=True)  # type: ignore[union-attr]
        print(title)
        self._total = total
        self._number = 0
        self.started = time.monotonic()

    @contextlib.contextmanager
    def step(self, name: str) -> Iterator[Step]:
        """Print the step's name, do it, print its result and time. A StepFailed gets the step's name."""
        self._number += 1
        print(f" {self._number}/{self._total} {name:<13} ", end="", flush=True)
        began = time.monotonic()
        step = Step()
        try:
            yield step
        except StepFailed as failure:
            failure.step = name
            print("FAILED")
            raise
        except BaseException:
            print("stopped")
            raise
        first, *more = step.result.splitlines() or [""]
        note = f"   ({step.note})" if step.note else ""
        print(f"{first:<58} {time.monotonic() - began:6.1f} s{note}")
        for line in more:
            print(f"{'':<19}{line}")

    def seconds(self) -> float:
        return time.monotonic() - self.started


def run_program(
    command: Sequence[str | Path],
    *,
    log: Path,
    next_command: str = DOCTOR,
    cause: str | None = None,
    environ: Mapping[str, str] | None = None,
    folder: Path = ROOT,
    seconds: float | None = None,
) -> str:
    """Run a program and return its output, which is also logged. Raises StepFailed unless it ends with 0."""
    name = Path(command[0]).name
    with log.open("ab") as errors:
        try:
            done = subprocess.run(
                command,
                env=environ,
                cwd=folder,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                timeout=seconds,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise StepFailed(f"{name} did not finish within {seconds} s", next_command=next_command, log=log) from None
        errors.write(done.stdout)
    if done.returncode != 0:
        raise StepFailed(cause or f"{name} exited with status {done.returncode}", next_command=next_command, log=log)
    return done.stdout.decode(errors="replace")


def run_main(work: Callable[[], int | None]) -> int:
    """Runs a `make` command and returns its exit status. SIGTERM acts like Ctrl-C, so no server is left running."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        return work() or 0
    except StepFailed as failure:
        explain(failure)
        return 1
    except KeyboardInterrupt:
        print("\nstopped; nothing is left running", file=sys.stderr)
        return 130


def explain(failure: StepFailed) -> None:
    """Prints the error, the log location and the suggested command to stderr."""
    sys.stdout.flush()
    print(f"\n{failure.step or 'it'} failed: {failure.cause}", file=sys.stderr)
    if failure.log is not None and failure.log.exists():
        tail = failure.log.read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:]
        print(f"  log:  {relative(failure.log)}; its last lines:", file=sys.stderr)
        for line in tail:
            print(f"        {line}", file=sys.stderr)
    print(f"  next: {failure.next_command}", file=sys.stderr)
