"""The quick, seeded search. It has a process of its own, because it needs a project's settings."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
SEEDS = range(6)
# A search without a finding proves nothing unless it has reached these.
SITUATIONS = {
    *("django task", "app task", "celery task", "async", "threads", "gather", "return_exceptions", "TaskGroup"),
    *("crash", "drain", "resumed in a new process", "step interrupted", "failed work succeeded later", "data changed"),
    *("ended with SUCCEEDED", "ended with FAILED", "ended with STEP_CHANGED", "ended with NOT_AWAITED"),
}


@pytest.mark.slow
@pytest.mark.smoke
def test_workflows_have_the_effects_of_plain_python():
    command = [sys.executable, "-m", "tests.system.plain_python", "--seeds", *map(str, SEEDS)]

    search = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)

    assert search.returncode == 0, search.stdout + search.stderr
    reached = {line.split(maxsplit=1)[1] for line in search.stdout.splitlines()}
    assert SITUATIONS <= reached
