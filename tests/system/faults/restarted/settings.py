"""Production settings, with a node in every copy of `manage.py orbit`."""

import json
import os

SECRET_KEY = "a key for this test, with more than 32 characters"
USE_TZ = True
INSTALLED_APPS = ["orbit_sdk.contrib.django", "tests.system.faults.restarted"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "project.sqlite3", "OPTIONS": {"timeout": 60}}}
TASKS = {
    "default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": json.loads(os.environ["NODE"])}}
}
