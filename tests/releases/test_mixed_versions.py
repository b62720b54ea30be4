"""Servers are upgraded first, so the SDK of the latest release must work with the current server."""

from pathlib import Path

import pytest

from tests.releases.deployment import LATEST, Programs, checkout_of
from tests.support.fixtures import RunningOrbit

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.mark.smoke
def test_the_released_sdk_works_with_the_current_server(orbit_server: RunningOrbit, tmp_path: Path) -> None:
    programs = Programs(checkout_of(LATEST), tmp_path, orbit_server.url, orbit_server.aged.path)

    printed = programs.run("-m", "everyday")
    programs.run("-m", "short_tasks")

    assert printed.splitlines()[-1] == f"{programs.checkout}/sdk/orbit_sdk/__init__.py", "it ran with another SDK"
