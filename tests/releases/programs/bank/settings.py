"""Orbit derives its database from BANK_DATABASE. BANK_BIND keeps parallel tests off the default port."""

import json
import os

SECRET_KEY = "only for tests, and longer than 32 characters"
USE_TZ = True
INSTALLED_APPS = ["orbit_sdk.contrib.django", "bank"]
DATABASES = {"default": json.loads(os.environ["BANK_DATABASE"])}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TASKS = {
    "default": {
        "BACKEND": "orbit_sdk.contrib.django.OrbitBackend",
        "OPTIONS": {"NODE": {"BIND": os.environ["BANK_BIND"]}},
    }
}
