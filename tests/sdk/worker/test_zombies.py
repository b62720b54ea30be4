"""A worker that adopts orphans collects their exit statuses, and no others."""

import subprocess
import sys

import pytest

from tests.support.programs import program_source

PROGRAM = program_source(__file__, "zombies_program")


@pytest.mark.smoke
@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="it needs a subreaper")
def test_orphans_are_collected_and_own_children_keep_their_statuses():
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=90) == "4 3\n4 3\n"
