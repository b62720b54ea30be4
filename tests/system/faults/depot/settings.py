"""The shop's settings, with Celery and django-celery-results."""

from tests.system.faults.shop.settings import *  # noqa: F403

INSTALLED_APPS = [
    "orbit_sdk.contrib.django",
    "orbit_sdk.contrib.celery",
    "django_celery_results",
    "tests.system.faults.depot",
]
CELERY_BROKER_URL = "orbit://"
CELERY_RESULT_BACKEND = "django-db"
CELERY_RESULT_CHORD_JOIN_TIMEOUT = 3600  # By default, Celery fails a chord if a freeze delays its join by 3 seconds.
