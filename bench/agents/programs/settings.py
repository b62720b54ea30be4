"""Settings of the Django project whose agents run on Orbit."""

import os

SECRET_KEY = "a-long-key-that-only-benchmarks-ever-use"
USE_TZ = True
INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django.contrib.auth",
    "bench.agents.programs",
    "orbit_sdk.contrib.django",
]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["AGENTS_DATABASE"],
        "USER": "orbit",
        "HOST": "127.0.0.1",
        "PORT": os.environ["AGENTS_PORT"],
    }
}
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": {}}}}
