"""Extends the bank's settings with the admin site's needs and more backends. GALLERY_LIBRARY can add Celery."""

import os
from importlib.util import find_spec

from bank.settings import *  # noqa: F403
from bank.settings import INSTALLED_APPS, TASKS

ALLOWED_HOSTS = ["testserver"]
ROOT_URLCONF = "gallery.urls"
INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions", "gallery"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
_PACKAGE = "django.tasks" if find_spec("django.tasks") else "django_tasks"
TASKS["immediate"] = {"BACKEND": f"{_PACKAGE}.backends.immediate.ImmediateBackend"}
TASKS["dummy"] = {"BACKEND": f"{_PACKAGE}.backends.dummy.DummyBackend"}
TASKS["direct"] = {**TASKS["default"], "OPTIONS": {**TASKS["default"]["OPTIONS"], "SUBMIT_SECONDS": 30}}

USES_CELERY = os.environ["GALLERY_LIBRARY"] == "celery"
if USES_CELERY:
    INSTALLED_APPS += ["orbit_sdk.contrib.celery", "django_celery_results"]
    CELERY_BROKER_URL = "orbit://"
    CELERY_RESULT_BACKEND = "django-db"
