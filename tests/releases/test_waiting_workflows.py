"""Workflows that were waiting under 1.10.0 resume, and repeat no step or child."""

import os
import secrets
import subprocess
import sys
from pathlib import Path

import pytest

from tests.releases.archive import HERE, ROOT, unpack
from tests.support.fixtures import RunningOrbit

RELEASE = "4606731"


@pytest.mark.slow
def test_waiting_workflows_resume_and_one_that_differs_is_replayed(orbit_server: RunningOrbit, tmp_path: Path) -> None:
    queue = f"deploy-{secrets.token_hex(6)}"
    access = {"ORBIT_URL": orbit_server.url, "ORBIT_CREDENTIALS_FILE": str(orbit_server.aged.path)}

    def run(phase: str, checkout: Path) -> list[str]:
        command = [sys.executable, "-P", str(HERE / "programs/waiting_workflows.py"), queue, phase]
        environment = {**os.environ, **access, "PYTHONPATH": str(checkout / "sdk")}
        done = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=90)
        assert done.returncode == 0, done.stderr
        return sorted(line.removeprefix("ran ") for line in done.stdout.splitlines())

    before = run("before", unpack(RELEASE, tmp_path))
    after = run("after", ROOT)

    assert " ".join(before) == "b1 b2 b3 b4 b5 b6 b7 charge d1 p1 p2 p3 p4 p5 p6 reserve"
    assert after == [
        "b8",
        "b9",
        "branches to [[['b4'], ['b5']], ['b6'], ['b7'], ['b9']]",
        "differs to STEP_CHANGED",
        "its replay to ['d1']",
        "p7",
        "plain to ['charge', [], ['p1', 'p2'], ['p4'], ['p5'], ['p6'], ['p7']]",
    ]
