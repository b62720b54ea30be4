"""Runs the settings and the atomic task of "Moving from Celery" in a project."""

import re
from contextlib import ExitStack

import pytest

from tests.support.programs import program_source
from tests.support.sdk.celery_project import celery_project
from tests.support.server import ROOT

MODELS = """
from django.db import models

class Account(models.Model):
    id = models.AutoField(primary_key=True)
    balance = models.IntegerField(default=0)
    receipts = models.IntegerField(default=0)
"""
TASKS = program_source(__file__, "guide_tasks")


def code_of(page):
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.database
@pytest.mark.processes
def test_three_settings_run_an_atomic_task(tmp_path):
    settings, task, _annotation = code_of("docs/start/from-celery.md")
    assert settings in code_of("README.md")
    with ExitStack() as stack:
        own_settings = f'INSTALLED_APPS = ["jobs"]\ndel CELERY_BROKER_URL, CELERY_RESULT_BACKEND\n{settings}'
        project = celery_project(tmp_path, stack, tasks="", settings=own_settings)
        (tmp_path / "jobs/models.py").write_text(MODELS)
        (tmp_path / "jobs/tasks.py").write_text(TASKS + task)
        assert "WARNINGS" not in project.manage("migrate", "--run-syncdb")
        web = project.web()
        web("add_credit.delay(Account.objects.create().pk, 500).id")

        project.manage("orbit", "--burst")

        assert web("Account.objects.values_list('balance', 'receipts').get()") == [500, 1]
