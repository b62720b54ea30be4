"""A Django project with Celery and the README's three settings, whose commands run as real processes."""

from contextlib import ExitStack
from pathlib import Path

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.node_project import FAST_SCANS, Project, create_orbit_database, project_on

APP = program_source(__file__, "celery_project_app")
SETTINGS = """
INSTALLED_APPS += ["orbit_sdk.contrib.celery", "django_celery_results"]
CELERY_BROKER_URL = "orbit://"
CELERY_RESULT_BACKEND = "django-db"
OPTIONS["POLICY"] = "STRICT"
"""
# For a `tasks` module. A worker gives up on each of these after a few seconds, which a busy machine can take.
PATIENT_WORKER = program_source(__file__, "celery_project_patient_worker")
# `Project.web()` evaluates expressions in the module `jobs.tasks`. An exception becomes {"raised": "Class: message"}.
WEB = program_source(__file__, "celery_project_web")


def celery_project(
    folder: Path, stack: ExitStack, *, tasks: str, settings: str = "", database: str = "celery"
) -> Project:
    """A migrated project in a new database. `tasks` is the text of its `tasks` module.

    Projects that exist at the same time need different names in `database`.
    """
    url = stack.enter_context(private_database(database))
    project = project_on(url, folder, stack)
    create_orbit_database(url)
    project.node["SETTINGS"] = dict(FAST_SCANS)
    all_settings = (folder / "settings.py").read_text() + SETTINGS + settings
    files = {"jobs/__init__.py": APP, "jobs/tasks.py": tasks, "settings.py": all_settings, "web.py": WEB}
    for name, text in files.items():
        (folder / name).write_text(text)
    project.manage("migrate")
    copy_schema(project.database_url)
    return project
