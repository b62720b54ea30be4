"""The project's database is the one that SHOP_DATABASE describes in JSON."""

import json
import os

SECRET_KEY = "only-for-tests"
USE_TZ = True
INSTALLED_APPS = ["orbit_sdk.contrib.django", "shop"]
DATABASES = {"default": json.loads(os.environ["SHOP_DATABASE"])}
TASKS = {
    "default": {
        "BACKEND": "orbit_sdk.contrib.django.backend.OrbitBackend",
        "QUEUES": ["work"],
        "OPTIONS": json.loads(os.environ["SHOP_OPTIONS"]),
    }
}
