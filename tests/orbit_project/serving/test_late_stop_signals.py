"""Stop signals that reach a command after its event loop has closed."""

import signal
import subprocess
import sys

import pytest

COMMAND = """
import asyncio, signal, sys, threading
from tasks_app.shared import stop_signals

number, stop_signals.DUPLICATE_SECONDS = map(int, sys.argv[1:])
signal.signal(number, signal.SIG_DFL)

class SignalWhileUnloading:
    def __del__(self, send=signal.raise_signal, number=number):
        send(number)

async def serve():
    stop = asyncio.Event()
    stop_signals.on_stop_signal(asyncio.get_running_loop(), stop.set)
    threading.Timer(0.05, signal.raise_signal, [number]).start()
    await stop.wait()

asyncio.run(serve())
signal.raise_signal(number)
last = SignalWhileUnloading()
"""


@pytest.mark.parametrize(
    ("number", "duplicate_seconds", "status"),
    [(signal.SIGTERM, 600, 0), (signal.SIGINT, 600, 0), (signal.SIGTERM, 0, -signal.SIGTERM)],
)
def test_only_a_new_request_changes_the_exit_status(number, duplicate_seconds, status):
    command = [sys.executable, "-c", COMMAND, str(number), str(duplicate_seconds)]
    done = subprocess.run(command, capture_output=True, timeout=100, check=False)
    assert (done.returncode, done.stderr) == (status, b"")
