"""STORE_DATABASE is the project's database, and STORE_OPTIONS says where Orbit runs. Both are JSON."""

import json
import os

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

IS_NEW_CODE = "STORE_IS_NEW" in os.environ  # The deploy also adds a task to the project.
