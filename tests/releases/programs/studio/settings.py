"""Extends the bank's settings. With STUDIO_START_METHOD it uses Celery, and replaces its children often."""

import os

from bank.settings import *  # noqa: F403
from bank.settings import INSTALLED_APPS

INSTALLED_APPS += ["studio"]
if CELERY_WORKER_POOL_START_METHOD := os.environ["STUDIO_START_METHOD"]:
    INSTALLED_APPS += ["orbit_sdk.contrib.celery", "django_celery_results"]
    CELERY_BROKER_URL = "orbit://"
    CELERY_RESULT_BACKEND = "django-db"
    CELERY_WORKER_MAX_TASKS_PER_CHILD = 3
