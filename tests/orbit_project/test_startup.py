"""What the garbage collector does while a command loads, and afterwards."""

import subprocess
import sys

from tests.support.server import ROOT, orbit_environ

REPORT = "import gc; print(gc.isenabled(), gc.get_freeze_count() > len(gc.get_objects()))"


def test_a_command_collects_garbage_but_skips_what_it_has_loaded():
    command = [sys.executable, "manage.py", "shell", "--no-imports", "--command", REPORT]

    output = subprocess.check_output(command, env=orbit_environ("sqlite:///unused.sqlite3"), cwd=ROOT, text=True)

    assert output.split() == ["True", "True"]
