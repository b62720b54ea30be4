r"""The SDK of an earlier version with the node of this one, and the reverse: nodes and workers are upgraded one by one.

`previous_version.tar.xz` is the code of both as it stood at 30bda25 (2026-12-18), and it really runs here. It is a file
because a shallow clone, a source archive and most CI systems have no history to take it from; recorded messages would
only repeat what was said once, where the code of that time answers. To pin another revision R, such as a release:

    git archive R --prefix=previous/ manage.py orbit_project tasks_app workers_app lifecycle_app sdk/orbit_sdk \
        ':!*/templates' ':!*/locale' ':!*/static' ':!sdk/orbit_sdk/cli' ':!sdk/orbit_sdk/contrib' \
        ':!sdk/orbit_sdk/testing' | xz -9e > tests/sdk/real/previous_version.tar.xz
"""

import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.sdk.shell import SDK
from tests.support.fixtures import RunningOrbit
from tests.support.server import ServerProcess, orbit_environ

HERE = Path(__file__).parent
SECONDS_MAX = 300.0


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkout of the previous version."""
    folder = tmp_path_factory.mktemp("previous")
    with tarfile.open(HERE / "previous_version.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has no filters
        archive.extractall(folder)  # noqa: S202 - our own archive
    return folder / "previous"


def run_everyday_program(sdk: Path, url: str, credentials: Path) -> None:
    environ = {"PYTHONPATH": str(sdk), "ORBIT_URL": url, "ORBIT_CREDENTIALS_FILE": str(credentials)}
    done = subprocess.run(
        [sys.executable, HERE / "everyday_program.py"], env=environ, capture_output=True, text=True, timeout=SECONDS_MAX
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout == f"{sdk}/orbit_sdk/__init__.py\n", "it ran with another SDK"


@pytest.mark.each_engine
def test_the_previous_sdk_works_with_this_node(previous: Path, orbit_server: RunningOrbit) -> None:
    run_everyday_program(previous / "sdk", orbit_server.url, orbit_server.aged.path)


@pytest.mark.processes
@pytest.mark.slow
def test_this_sdk_works_with_the_previous_node(previous: Path, tmp_path: Path) -> None:
    """On SQLite, where migrating costs least: nothing of this version touches that database."""
    url, credentials = f"sqlite:///{tmp_path}/orbit.sqlite3", tmp_path / "credentials.json"
    tenant = ("--application", "tests", "--namespace", "aged", "--environment", "test")
    for command in (["migrate"], ["orbit_bootstrap", *tenant, "--worker-access", "--output", str(credentials)]):
        subprocess.run([sys.executable, "manage.py", *command], cwd=previous, env=orbit_environ(url), check=True)
    node = ServerProcess(url)
    node.checkout = previous
    with node:
        run_everyday_program(SDK, node.url, credentials)
