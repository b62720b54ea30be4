"""What the children of a template do with the log handlers and exit handlers that they inherit."""

import subprocess
import sys

import pytest

from tests.support.programs import program_source

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="it forks")]
PROGRAM = program_source(__file__, "template_program")
ROTATION = program_source(__file__, "template_rotation")
EXIT = program_source(__file__, "template_exit")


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
