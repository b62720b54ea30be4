import json
import os

SECRET_KEY, *SECRET_KEY_FALLBACKS = json.loads(os.environ["KEYS"])
USE_TZ = True
INSTALLED_APPS = ["orbit_sdk.contrib.django", "jobs"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "project.sqlite3", "OPTIONS": {"timeout": 60}}}
OPTIONS = {"NODE": json.loads(os.environ["NODE"])}
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": OPTIONS}}
