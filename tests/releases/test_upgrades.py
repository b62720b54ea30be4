"""Data of each release works with the current code. The releases' own code writes the data."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from orbit_project.config.database_urls import parse_database_url
from tests.releases.archive import RELEASES
from tests.releases.deployment import deployed, features
from tests.support.databases import private_database
from tests.support.deadlines import end_current_leases
from tests.support.server import manage

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.parametrize("release", RELEASES)]

# Options of the TASKS backend that a release documents, and that change how tasks are enqueued.
BACKEND_OPTIONS = {"ec88f9b": {"SUBMIT_SECONDS": 30}}
TASKS_WORKER = ("-m", "django", "orbit_tasks_worker", "--concurrency", "2")


@pytest.fixture
def shop_database() -> Iterator[dict[str, object]]:
    """The Django project's entry in DATABASES, on the engine of this run."""
    with private_database("shop") as url:
        place = parse_database_url(url)
        login = {"HOST": place.host, "PORT": place.port, "USER": place.user, "PASSWORD": place.password}
        options = {"timeout": 30} if place.engine == "sqlite" else {"charset": "utf8mb4", **place.option}
        engine = "sqlite3" if place.engine == "sqlite" else "mysql"
        yield {"ENGINE": f"django.db.backends.{engine}", "NAME": place.name, "OPTIONS": options, **login}


@pytest.mark.each_engine
@pytest.mark.smoke
def test_work_stored_by_a_release_is_finished_after_an_upgrade(
    release: str, shop_database: dict[str, object], tmp_path: Path
) -> None:
    with deployed(release, tmp_path) as deployment:
        programs = deployment.programs
        programs.environ |= {
            "DJANGO_SETTINGS_MODULE": "shop.settings",
            "SHOP_DATABASE": json.dumps(shop_database),
            "SHOP_OPTIONS": "{}",
        }
        programs.run("-m", "shop.phases", "migrate")
        with programs.running(*TASKS_WORKER):
            programs.run("-m", "shop.phases", "finish_tasks")
        programs.run("-m", "shop.phases", "leave_tasks")
        programs.run("-m", "stored_tasks", "before", *features(release))

        deployment.upgrade()
        end_current_leases(deployment.database_url)
        programs.run("-m", "django", "migrate")

        programs.run("-m", "stored_tasks", "after", *features(release))
        with programs.running(*TASKS_WORKER):
            programs.run("-m", "shop.phases", "check_tasks")
            if release in BACKEND_OPTIONS:
                programs.environ["SHOP_OPTIONS"] = json.dumps(BACKEND_OPTIONS[release])
                programs.run("-m", "django", "check", "--fail-level", "WARNING")
                programs.run("-m", "shop.phases", "check_results")
        manage(deployment.database_url, "orbit_check")
