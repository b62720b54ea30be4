"""Workflows that have enqueued calls repeat none after an upgrade, and the outbox's commands and positions hold."""

from pathlib import Path

import pytest

from tests.releases.deployment import cases_since, database_setting, deployed
from tests.support.databases import private_database

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.database, pytest.mark.each_engine]
WORKER = ("-m", "django", "orbit_tasks_worker", "--concurrency", "2")


@pytest.mark.timeout(900)  # It migrates and runs a project with two releases.
@pytest.mark.parametrize("release", cases_since("2.0.0"))
def test_each_call_of_a_release_has_its_effect_once(release: str, tmp_path: Path) -> None:
    with private_database("depot") as url, deployed(release, tmp_path) as deployment:
        programs = deployment.programs
        programs.environ |= {
            "DJANGO_SETTINGS_MODULE": "depot.settings",
            "SHOP_DATABASE": database_setting(url),
            "SHOP_OPTIONS": "{}",
        }
        programs.run("-m", "django", "migrate")
        with programs.running(*WORKER):
            programs.run("-m", "depot.phases", "leave_workflows")
        programs.run("-m", "depot.phases", "leave_outbox_rows")

        deployment.upgrade()
        programs.run("-m", "django", "migrate")
        programs.run("-m", "depot.phases", "add_newer_rows")

        with programs.running(*WORKER):
            programs.run("-m", "depot.phases", "check_tasks")
