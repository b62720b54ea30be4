"""STORE_DATABASE is the project's database, and STORE_OPTIONS says where Orbit runs. Both are JSON."""

import json
import os
from pathlib import Path

from packaging.version import Version

import orbit_sdk

SECRET_KEY = "only for tests, and longer than 32 characters"
USE_TZ = True
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "store.urls"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "orbit_sdk.contrib.django", "store"]
DATABASES = {"default": json.loads(os.environ["STORE_DATABASE"]) | {"ATOMIC_REQUESTS": True}}
TASKS = {
    "default": {
        "BACKEND": "orbit_sdk.contrib.django.OrbitBackend",
        "OPTIONS": json.loads(os.environ["STORE_OPTIONS"]),
    }
}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler", "level": "WARNING"}},
    "root": {"handlers": ["console"]},
    "loggers": {name: {"level": "CRITICAL"} for name in ("django.tasks", "django_tasks")},  # `ship` always fails.
}

IS_NEW_CODE = Path("previous").exists()  # The deploy has moved the release's files there.
USES_1_9 = Version(orbit_sdk.__version__) >= Version("1.9.0")  # tags, sequences and on_failure
