"""Data of each release works with the current code."""

import json
import os
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.releases.archive import ROOT, version_of
from tests.releases.deployment import (
    RELEASED_SERVERS,
    Programs,
    cases_since,
    checkout_of,
    database_setting,
    deployed,
    features,
    project_with_server,
    releases_since,
)
from tests.support.databases import connect, private_database
from tests.support.deadlines import end_current_leases
from tests.support.sdk.node_project import nodes_of
from tests.support.server import manage

pytestmark = [pytest.mark.processes, pytest.mark.slow]

# Options of the TASKS backend that a release documents, and that change how tasks are enqueued.
BACKEND_OPTIONS = {"ec88f9b": {"SUBMIT_SECONDS": 30}}
TASKS_WORKER = ("-m", "django", "orbit_tasks_worker", "--concurrency", "2")
PRINT_VERSION = "from tasks_app.{package}.version import VERSION; print(VERSION)"
ORBIT = ("-m", "django", "orbit", "--concurrency", "2")


@pytest.fixture
def project_database() -> Iterator[str]:
    with private_database("shop") as url:
        yield url


def assert_periods_are_kept(release: str, report: str) -> None:
    periods = {"tasks": 30, "succeeded": 30, "events": 30, "receipts": 90, "generated keys": 90}
    if release in releases_since("1.6.0"):
        periods |= {"succeeded": 7, "generated keys": 7}
    for kind, days in periods.items():
        assert f"{kind}: 0 would be deleted (kept for {days} days)" in report


def check_bank_across_a_deploy(programs: Programs, project_database: str) -> None:
    with programs.running(*ORBIT) as service:
        programs.run("-m", "bank.phases", "leave_tasks")
        (node,) = nodes_of(service.pid)
        service.kill()
        os.kill(node, signal.SIGKILL)
    programs.run("-m", "bank.phases", "leave_outbox_entries")

    programs.checkout = ROOT
    end_current_leases(project_database)
    with closing(connect(project_database)) as connection:  # This spares `migrate` the wait for the killed server.
        connection.cursor().execute("UPDATE orbit_node SET heartbeat_at = heartbeat_at - 30000000")
    programs.run("-m", "django", "migrate")

    with programs.running(*ORBIT):
        programs.run("-m", "bank.phases", "check_tasks")
    programs.run("-m", "django", "orbit_server", "orbit_check")


def check_billing_across_a_deploy(programs: Programs) -> None:
    programs.run("-m", "billing.phases", "migrate")
    with programs.running(*ORBIT, "--queue", "default", "--queue", "celery"):
        programs.run("-m", "billing.phases", "leave_tasks")
    programs.run("-m", "billing.phases", "leave_outbox_entries")

    programs.checkout = ROOT
    programs.run("-m", "billing.phases", "migrate")
    (programs.folder / "upgraded").touch()

    with programs.running(*ORBIT):
        programs.run("-m", "billing.phases", "check_tasks")
    programs.run("-m", "django", "orbit_server", "orbit_check")


@pytest.mark.parametrize("release", RELEASED_SERVERS)
@pytest.mark.each_engine
def test_work_stored_by_a_release_is_finished_after_an_upgrade(
    release: str, project_database: str, tmp_path: Path
) -> None:
    with deployed(release, tmp_path) as deployment:
        programs = deployment.programs
        programs.environ |= {
            "DJANGO_SETTINGS_MODULE": "shop.settings",
            "SHOP_DATABASE": database_setting(project_database),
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
        assert_periods_are_kept(release, manage(deployment.database_url, "orbit_prune", "--dry-run").stdout)


@pytest.mark.parametrize("release", cases_since("1.5.0"))
@pytest.mark.postgresql_only("the README's setup keeps Orbit's tables in a schema of the project's database")
def test_a_project_that_runs_its_own_server_finishes_its_work_after_an_upgrade(
    release: str, project_database: str, tmp_path: Path
) -> None:
    programs = project_with_server("bank", checkout_of(release), project_database, tmp_path)
    programs.run("-m", "django", "migrate", "--run-syncdb")
    print_version = PRINT_VERSION.format(package="contract" if release in releases_since("2.0.0") else "shared")
    assert version_of(release) in programs.run("-m", "django", "orbit_server", "shell", "--command", print_version)

    check_bank_across_a_deploy(programs, project_database)

    assert_periods_are_kept(release, programs.run("-m", "django", "orbit_server", "orbit_prune", "--dry-run"))


@pytest.mark.smoke
@pytest.mark.parametrize("release", cases_since("1.6.0"))
@pytest.mark.postgresql_only("the README's setup keeps Orbit's tables in a schema of the project's database")
def test_a_project_with_celery_finishes_its_work_after_an_upgrade(
    release: str, project_database: str, tmp_path: Path
) -> None:
    programs = project_with_server("billing", checkout_of(release), project_database, tmp_path)

    check_billing_across_a_deploy(programs)
