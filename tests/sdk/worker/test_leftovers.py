"""What happens to the processes of tasks when their worker ends."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.sdk.fake_node import QUEUE, FakeNode
from tests.support.server import ROOT


@contextmanager
def program(node: FakeNode, *, exit_seconds: float = 60) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, str(Path(__file__).with_name("program_with_leftovers.py")), node.url, QUEUE]
    environ, pipe = {"PYTHONPATH": str(ROOT / "sdk"), "EXIT_SECONDS": str(exit_seconds)}, subprocess.PIPE
    with subprocess.Popen(command, env=environ, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def output_after(process: subprocess.Popen[str], number: signal.Signals) -> str:
    """Standard output ends only when every process that has inherited it is gone."""
    assert process.stdout is not None
    process.send_signal(number)
    with ThreadPoolExecutor(1) as thread:
        return str(thread.submit(process.stdout.read).result(60))


@pytest.mark.skipif(sys.platform != "linux", reason="the reaper reads /proc")
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_only_a_detached_process_outlives_the_worker(node: FakeNode, number: signal.Signals) -> None:
    node.submit("start processes")
    with program(node) as process:
        node.wait(node.progress)

        output_after(process, number)

        assert process.communicate("alive\n", timeout=60)[1].endswith("alive\n")


def test_a_child_delivers_its_buffered_output_and_spans(node: FakeNode) -> None:
    with program(node) as process:
        node.report_of(node.submit("buffer"))

        output = output_after(process, signal.SIGTERM)

    assert "buffered text" in output and "buffered span" in output


def test_a_child_that_cannot_exit_is_killed_without_losing_its_lines(node: FakeNode) -> None:
    with program(node, exit_seconds=0.2) as process:
        node.report_of(node.submit("leave thread"))

        assert "a whole line" in output_after(process, signal.SIGTERM)
