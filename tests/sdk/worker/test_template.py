"""What the children of a template do with the log handlers and exit handlers that they inherit."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="it forks")]
PROGRAM = """
import atexit, logging, os, tempfile, time
from functools import partial
from logging.handlers import *
from multiprocessing import Pipe
from orbit_sdk.worker.running.system.template import Template

def evaluate(code, pipe):
    exec(code, globals())

def in_child(code):
    child = template.start(partial(evaluate, code), Pipe()[0])
    child.join()
    assert child.exitcode == 0
"""
ROTATION = """
START, NAMES = 1_700_006_400, ("size", "interval", "midnight", "delayed")

def set_clock(now):
    time.time = lambda: now

def write(number):
    set_clock(START + number * 8640)  # ten lines a day
    logging.error("%02d", number)
    for name in NAMES:
        os.utime(name, (time.time(), time.time()))

set_clock(START)
for name in NAMES:
    open(name, "w").close()
    os.utime(name, (START, START))
logging.root.handlers = [
    MemoryHandler(1, target=RotatingFileHandler("size", maxBytes=31, backupCount=4)),
    TimedRotatingFileHandler("interval", "D", backupCount=4, utc=True),
    TimedRotatingFileHandler("midnight", "midnight", backupCount=4, utc=True),
    TimedRotatingFileHandler("delayed", "D", backupCount=4, utc=True, delay=True),
]
template = Template()
for number in range(50):
    in_child(f"write({number})") if number % 7 else write(number)
"""
EXIT = """
from opentelemetry import _logs, metrics

class Provider(_logs.NoOpLoggerProvider, metrics.NoOpMeterProvider):
    def force_flush(self):
        print("flushed")

_logs.set_logger_provider(Provider())
metrics.set_meter_provider(Provider())
logging.root.addHandler(MemoryHandler(100, target=logging.FileHandler("log")))
logging.warning("worker")
inherited = tempfile.TemporaryDirectory(prefix="inherited-", dir=".")
atexit.register(print, "worker-exits")
template = Template()
in_child("own = tempfile.TemporaryDirectory(prefix='own-', dir='.'); atexit.register(logging.warning, 'child')")
print(*sorted(name.partition("-")[0] for name in os.listdir()))
"""


def run(code, folder):
    command = [sys.executable, "-c", f"{PROGRAM}{code}template.close()"]
    ended = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def test_a_log_is_rotated_once_however_many_children_write_to_it(tmp_path):
    run(ROTATION, tmp_path)

    expected = [[f"{tens}{ones}" for ones in range(10)] for tens in range(5)]
    for name in ("size", "interval", "midnight", "delayed"):
        assert sorted(file.read_text().split() for file in tmp_path.glob(f"{name}*")) == expected, name


def test_a_child_cleans_up_and_flushes_only_what_is_its_own(tmp_path):
    output = run(EXIT, tmp_path)

    assert output.splitlines() == ["flushed", "flushed", "inherited log", "worker-exits"]
    assert (tmp_path / "log").read_text().split() == ["child", "worker"]
