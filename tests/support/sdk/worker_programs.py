"""Runs worker programs as processes against a fake node."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import orbit_sdk
from tests.sdk.fake_node import QUEUE, FakeNode

WITH_POOLS = Path(__file__).parents[2] / "sdk/worker/program_with_pools.py"
PROGRAM = Path(__file__).parents[2] / "sdk/worker/program.py"
SDK = Path(orbit_sdk.__file__).parent.parent


@contextmanager
def program(
    node: FakeNode, folder: Path, *arguments: str, path: Path = PROGRAM, launcher: Sequence[str] = ()
) -> Iterator[subprocess.Popen[str]]:
    credentials = folder / "credentials.json"
    credentials.write_text(json.dumps({"url": node.url, "token": "orbit_secret", "queues": {"reports": QUEUE}}))
    environ = {**os.environ, "ORBIT_CREDENTIALS_FILE": str(credentials), "PYTHONPATH": str(SDK)}
    environ.pop("ORBIT_URL", None)
    command = [*launcher, sys.executable, str(path), *arguments]
    with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def terminate(process: subprocess.Popen[str]) -> str:
    """Its output, after it has left with 0 on SIGTERM. Its pipes close only when its children are gone too."""
    process.terminate()
    output, errors = process.communicate(timeout=20)
    assert process.returncode == 0, errors
    return output
