"""Settings of the large project. Only the three settings of a move to Orbit depend on the broker."""

import os

SECRET_KEY = "a-long-key-that-only-benchmarks-ever-use"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
ROOT_URLCONF = "bench.compare.programs.large_project.urls"
INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django.contrib.auth",
    "rest_framework",
    "bench.compare.programs.large_project",
]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["COMPARE_DATABASE"],
        "USER": os.environ["COMPARE_USER"],
        "PASSWORD": os.environ["COMPARE_PASSWORD"],
        "HOST": "127.0.0.1",
        "PORT": os.environ["COMPARE_PORT"],
    }
}

CELERY_BROKER_URL = os.environ["COMPARE_BROKER"]
if CELERY_BROKER_URL == "orbit://":
    INSTALLED_APPS += ["orbit_sdk.contrib.django", "orbit_sdk.contrib.celery"]
    TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": {}}}}
