import os
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from orbit_sdk.worker.running.system.orphans import guard_against_orphans


def reaper(other_than=None):
    while True:
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                if b"reaper.py\0%d\0" % os.getpid() in path.read_bytes() and int(path.parent.name) != other_than:
                    return int(path.parent.name)
        time.sleep(0.02)


with guard_against_orphans():
    subprocess.Popen(["sh", "-c", "sleep 60; echo survived"])
    first = reaper()
    os.kill(first, signal.SIGKILL)
    os.kill(reaper(other_than=first), signal.SIGTERM)
    os.kill(os.getpid(), signal.SIGKILL)
