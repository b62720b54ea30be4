"""The code of a project that sends and checks Celery tasks. Tests call its functions through `Project.web()`."""

from tests.support.programs import program_source

SETTINGS = program_source(__file__, "celery_senders_settings")
EARLY = program_source(__file__, "celery_senders_early")
LATE = """
from celery import shared_task

@shared_task(orbit={"resource_key": "late"})
def unimported():
    pass
"""
TASKS = program_source(__file__, "celery_senders_tasks")
