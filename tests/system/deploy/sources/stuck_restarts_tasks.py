import os
import time
from pathlib import Path

from orbit_sdk.contrib.django import task
from orbit_sdk.worker.running import stuck
from orbit_sdk.worker.session import lease_clock

stuck.AFTER_TIMEOUT_SECONDS = lease_clock.FINISH_GRACE_SECONDS = 0.5


def wait_for(name):
    Path(f"{name}-{os.getpid()}.started").touch()
    while not Path(name).exists():
        time.sleep(0.05)


@task(unique=True, timeout=1)
def hang():
    wait_for("never")


@task
def upload(name):
    wait_for(name)


def state_of(result_id):
    return upload.get_result(result_id).metadata.get("orbit_state")
