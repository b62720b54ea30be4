"""A project's database that cannot store every character is reported by the checks, and blocks no follow-up task."""

import re
from contextlib import ExitStack

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.node_project import TASKS, create_orbit_database, execute, project_on

pytestmark = [pytest.mark.database, pytest.mark.processes, pytest.mark.mariadb_only("only MySQL has utf8mb3")]
NARROW = r"character set utf8(?:mb3)?\."  # MySQL before 8.0.30 calls it utf8.
CHECK = ("check", "--database", "default")
ENQUEUE = """
from jobs.tasks import held
from orbit_sdk.contrib.django.models import OutboxEntry
held.enqueue("😀")
assert "😀" in OutboxEntry.objects.get().request
"""
FAILING = program_source(__file__, "character_sets_failing")


@pytest.mark.slow
def test_a_narrow_character_set_is_reported_until_the_hints_are_followed(tmp_path):
    with private_database("utf8mb3") as url, ExitStack() as stack:
        execute(url, "ALTER DATABASE CHARACTER SET utf8mb3")
        project = project_on(url, tmp_path, stack)
        settings = tmp_path / "settings.py"
        usual = settings.read_text() + 'INSTALLED_APPS += ["orbit_sdk.contrib.celery"]\n'
        settings.write_text(usual)

        [statements] = re.findall(rf"W050.*{NARROW}.*\n.*run: (.*);", project.manage("migrate"))
        assert statements in project.manage(*CHECK)
        for table in ("outbox_outboxentry", "outbox_outboxcommand", "outbox_completionrecord", "celery_delivery"):
            assert f"`orbit_{table}`" in statements
        assert "django_migrations" not in statements
        execute(url, *statements.split(";"))

        assert "W050" not in project.manage(*CHECK)
        project.manage("shell", "-c", ENQUEUE)

        settings.write_text(usual + 'DATABASES["default"]["OPTIONS"]["charset"] = "utf8"\n')
        assert re.search(rf"W050.*connection.*{NARROW}", project.manage(*CHECK))


@pytest.mark.slow
@pytest.mark.parametrize("connection_charset", ["utf8mb4", "utf8"])
def test_an_error_with_an_emoji_gets_its_call_and_so_do_later_failures(tmp_path, connection_charset):
    with private_database("utf8mb3") as url, ExitStack() as stack:
        execute(url, "ALTER DATABASE CHARACTER SET utf8mb3")
        project = project_on(url, tmp_path, stack)
        with (tmp_path / "settings.py").open("a") as settings:
            settings.write(f'DATABASES["default"]["OPTIONS"]["charset"] = "{connection_charset}"\n')
        (tmp_path / "jobs/tasks.py").write_text(TASKS + FAILING)
        create_orbit_database(url)
        copy_schema(project.database_url)
        project.manage("migrate")
        project.manage("shell", "-c", "from jobs.tasks import export; export.enqueue(0); export.enqueue(1)")

        project.manage("orbit", "--burst", "--concurrency", "1")

        assert sorted((tmp_path / "calls").read_text().splitlines()) == ["disk full 😀", "plain"]
