"""The SDK of each release works with the current node, and the current SDK with the node of each release."""

from pathlib import Path

import pytest

from orbit_sdk import OrbitClient, SubmitTask, errors
from tests.releases.archive import ROOT
from tests.releases.deployment import EACH_RELEASE, Programs, checkout_of, deployed, features
from tests.support.fixtures import RunningOrbit

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.parametrize("release", EACH_RELEASE)]


def run_everyday_program(programs: Programs, release: str) -> None:
    printed = programs.run("-m", "everyday", *features(release))
    assert printed.splitlines()[-1] == f"{programs.checkout}/sdk/orbit_sdk/__init__.py", "it ran with another SDK"
    programs.run("-m", "short_tasks")


@pytest.mark.smoke
def test_a_released_sdk_works_with_the_current_node(release: str, orbit_server: RunningOrbit, tmp_path: Path) -> None:
    checkout = checkout_of(release)

    run_everyday_program(Programs(checkout, tmp_path, orbit_server.url, orbit_server.aged.path), release)


@pytest.mark.sqlite_only("the current code does not touch the database, and SQLite migrates fastest")
def test_the_current_sdk_works_with_a_released_node(release: str, tmp_path: Path) -> None:
    with deployed(release, tmp_path) as deployment:
        run_everyday_program(Programs(ROOT, tmp_path, deployment.node.url, deployment.credentials), release)
        if release == "5c42f5a":  # It has no unique keys, and must not ignore one.
            with OrbitClient.from_credentials_file(deployment.credentials, url=deployment.node.url) as orbit:
                queue = next(iter(orbit.credentials.queues))
                with pytest.raises(errors.InvalidArgument, match="unique_key"):
                    orbit.submit_task("unique", SubmitTask(queue, "sync", None, unique_key="k"))
