import ctypes
import gc
import multiprocessing
import os
import subprocess
import time
from orbit_sdk.worker.running.system import zombies


def start():
    process = multiprocessing.get_context("fork").Process(target=os._exit, args=(4,))
    process.start()
    program = subprocess.Popen(["sh", "-c", "exit 3"])
    for child in (process, program):
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    return process, program


assert ctypes.CDLL(None).prctl(36, 1, 0, 0, 0) == 0  # A subreaper adopts orphans as PID 1 does.
zombies.POLL_SECONDS = 0.02
earlier = start()
with zombies.collecting_zombies():
    later = start()
    gc.freeze()
    for _ in range(2):
        orphan = int(subprocess.check_output(["sh", "-c", "sleep 0.1 & echo $!"]))
        while os.path.exists(f"/proc/{orphan}"):
            time.sleep(0.02)
for process, program in (earlier, later):
    print(process.exitcode, program.wait())
