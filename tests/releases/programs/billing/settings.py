"""Extends the bank's settings. No worker serves the queue `held` before the upgrade."""

from bank.settings import *  # noqa: F403
from bank.settings import DATABASES, INSTALLED_APPS, TASKS

INSTALLED_APPS += ["orbit_sdk.contrib.celery", "django_celery_results", "billing"]
DATABASES["archive"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "archive.sqlite3", "OPTIONS": {"timeout": 30}}
TASKS["default"]["QUEUES"] = ["default", "held"]
TASKS["default"]["OPTIONS"]["MIDDLEWARE"] = ["billing.middleware.in_language"]
CELERY_BROKER_URL = "orbit://"
CELERY_RESULT_BACKEND = "django-db"
CELERY_TASK_QUEUES = {"celery": {"routing_key": "celery"}, "held": {"routing_key": "held"}}
CELERY_TASK_ANNOTATIONS = {
    "billing.tasks.decline": {"orbit": {"atomic": True}},
    "billing.tasks.refresh": {"orbit": {"unique": True}},
}
