"""A task that waits during a deploy resumes under the SDK of another release, in both directions."""

import os
import secrets
import subprocess
import sys
from pathlib import Path

import pytest

from tests.releases.archive import unpack
from tests.support.fixtures import RunningOrbit

ROOT = Path(__file__).parents[3]
PROGRAM = """
import sys, time, uuid
from orbit_sdk import OrbitClient, RetryPolicy, SubmitTask, Worker

queue, phase = sys.argv[1:]
orbit = OrbitClient.from_env()
if phase == "before":
    orbit.create_queue(queue)
queue = next(one.queue_id for one in orbit.list_queues() if one.name == queue)
worker = Worker.from_env(queues=[queue])
worker.handler("echo")(lambda ctx, payload: payload["n"])

@worker.handler("parent", steps=True)
def parent(ctx, payload):
    if payload == "changed" and phase == "after":
        ctx.gather([ctx.child("echo", {"n": 2})])
    result = ctx.gather([ctx.child("echo", {"n": 1, "at": time.time(), "id": str(uuid.uuid4())})])
    ctx.sleep("pause", 1.1)
    return [result, ctx.wait_for("deployed", timeout=3600)]

with worker:
    for name in ("same", "changed"):
        task = SubmitTask(queue, "parent", name, retry=RetryPolicy.safe())
        task_id = orbit.submit_task(queue + name, task).task_id
        if phase == "after":
            orbit.signal_task(task_id, task_id, "deployed", "yes")
            ended = orbit.wait_task(task_id, timeout=60)
            print(ended.error.code if ended.error else ended.result)
        while phase == "before" and "deployed" not in [step.name for step in orbit.task_steps(task_id)]:
            time.sleep(0.1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["upgrade", "downgrade"])
def test_a_waiting_task_resumes_under_the_other_release(direction: str, node: RunningOrbit, tmp_path: Path) -> None:
    unpack("5c42f5a", tmp_path)
    access = {"ORBIT_URL": node.url, "ORBIT_CREDENTIALS_FILE": str(node.aged.path)}
    releases = [tmp_path, ROOT] if direction == "upgrade" else [ROOT, tmp_path]
    queue = f"deploy-{secrets.token_hex(6)}"

    for phase, release in zip(["before", "after"], releases, strict=True):
        environment = {**os.environ, **access, "PYTHONPATH": str(release / "sdk")}
        command = [sys.executable, "-c", PROGRAM, queue, phase]
        done = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=90)
        assert done.returncode == 0, done.stderr

    same, changed = done.stdout.splitlines()
    assert same == "[[1], 'yes']"
    assert changed == "STEP_CHANGED" or direction == "downgrade"
