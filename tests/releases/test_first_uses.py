"""Between `pip install --upgrade` and its restart, a process can use any part of the SDK for the first time."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from orbit_sdk.version import VERSION
from tests.releases.archive import HERE, ROOT
from tests.releases.deployment import (
    LATEST,
    SECONDS_MAX,
    Installation,
    checkout_of,
    project_with_server,
    releases_since,
)
from tests.support.databases import private_database
from tests.support.ports import free_port
from tests.support.probes import is_ready
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.processes,
    pytest.mark.database,
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.postgresql_only("the README's setup keeps Orbit's tables in a schema of the project's database"),
]

STATES = ("fresh", "warm")
SERVICES = (("orbit", "--no-relay"), ("orbit_outbox_relay",))
WITHOUT_KEPT_SOURCES = ("fd9df51", "5531dae")  # Any change to the SDK can break their processes.


def _case(release: str, library: str) -> object:
    is_in_ci = release == LATEST or (release in WITHOUT_KEPT_SOURCES and library == "django")
    return pytest.param(release, library, marks=() if is_in_ci else pytest.mark.old_release)


CASES = [_case(release, library) for release in releases_since("1.8.0") for library in ("django", "celery")]


@pytest.mark.parametrize(("release", "library"), CASES)
def test_released_processes_call_what_they_load_late(release: str, library: str, tmp_path: Path) -> None:
    installation = Installation(checkout_of(release), tmp_path)

    assert exit_statuses_after_upgrade(installation, library) == [0, 0]


def test_current_processes_load_no_module_of_a_later_release(tmp_path: Path) -> None:
    installation = Installation(ROOT, tmp_path)
    guard = (HERE / "programs/later_module.py").read_text()
    for module in installation.next.rglob("*.py"):
        source = module.read_text().replace(f'VERSION = "{VERSION}"', 'VERSION = "99.0.0"')
        module.write_text(f"{source}\n{guard}")

    assert exit_statuses_after_upgrade(installation, "django") == [0, 0]


def exit_statuses_after_upgrade(installation: Installation, library: str) -> list[int]:
    """Replaces the files under a server, a worker, a relay and two web processes, which then try every use."""
    folder = installation.folder.parent
    with private_database("gallery") as url, ExitStack() as stack:
        programs = project_with_server("gallery", installation.folder, url, folder)
        programs.environ["GALLERY_LIBRARY"] = library
        programs.run("-m", "django", "migrate", "--run-syncdb", "--verbosity=0")
        webs = [stack.enter_context(programs.running("-m", "gallery.web", state)) for state in STATES]
        for service in SERVICES:
            port = free_port()
            stack.enter_context(programs.running("-m", "django", *service, f"--health-addr=127.0.0.1:{port}"))
            eventually(lambda port=port: is_ready(port), SECONDS_MAX)
        eventually(lambda: all((folder / f"{state}.started").exists() for state in STATES), SECONDS_MAX)

        installation.upgrade()
        (folder / "upgraded").touch()  # No migration has run yet.

        return [web.wait(SECONDS_MAX) for web in webs]
