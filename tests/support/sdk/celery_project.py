"""A Django project with Celery and the README's three settings, whose commands run as real processes."""

from contextlib import ExitStack
from pathlib import Path

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.sdk.node_project import FAST_SCANS, Project, create_orbit_database, project_on

APP = """
import os
from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
app = Celery("jobs")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
"""
SETTINGS = """
INSTALLED_APPS += ["orbit_sdk.contrib.celery", "django_celery_results"]
CELERY_BROKER_URL = "orbit://"
CELERY_RESULT_BACKEND = "django-db"
OPTIONS["POLICY"] = "STRICT"
"""
# For a `tasks` module. A worker gives up on each of these after a few seconds, which a busy machine can take.
PATIENT_WORKER = """
from orbit_sdk.worker.running import lingering
from orbit_sdk.worker.stopping import draining
from orbit_sdk.worker.running import processes

lingering.WAIT_SECONDS = 60  # for a task's cleanup, before another child or thread takes its slot
processes.EXIT_SECONDS = 60  # for a child's exit handlers
draining.INTERRUPT_SECONDS = 60  # for the reports of a cold stop
"""
# `Project.web()` evaluates expressions in the module `jobs.tasks`. An exception becomes {"raised": "Class: message"}.
WEB = """
import json, sys, traceback, django, jobs
django.setup()
from jobs import tasks

for line in sys.stdin:
    try:
        value = eval(line, vars(tasks))
    except Exception as error:
        traceback.print_exc()
        value = {"raised": f"{type(error).__name__}: {error}"}
    print(json.dumps(value, default=repr), flush=True)
"""


def celery_project(folder: Path, stack: ExitStack, *, tasks: str, settings: str = "") -> Project:
    """A migrated project in a new database. `tasks` is the text of its `tasks` module."""
    url = stack.enter_context(private_database("celery"))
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
