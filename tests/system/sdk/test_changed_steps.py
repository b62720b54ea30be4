"""A task that waits during a deploy resumes under the SDK of another release, in both directions."""

import os
import secrets
import subprocess
import sys
from pathlib import Path

import pytest

from tests.releases.archive import unpack
from tests.support.fixtures import RunningOrbit
from tests.support.programs import program_source

ROOT = Path(__file__).parents[3]
PROGRAM = program_source(__file__, "changed_steps_program")


@pytest.mark.slow
def test_a_waiting_task_resumes_after_an_upgrade(node: RunningOrbit, tmp_path: Path) -> None:
    unpack("5c42f5a", tmp_path)
    access = {"ORBIT_URL": node.url, "ORBIT_CREDENTIALS_FILE": str(node.aged.path)}
    queue = f"deploy-{secrets.token_hex(6)}"

    for phase, release in zip(["before", "after"], [tmp_path, ROOT], strict=True):
        environment = {**os.environ, **access, "PYTHONPATH": str(release / "sdk")}
        command = [sys.executable, "-c", PROGRAM, queue, phase]
        done = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=90)
        assert done.returncode == 0, done.stderr

    same, changed = done.stdout.splitlines()
    assert same == "[[1], 'yes']"
    assert changed == "STEP_CHANGED"
