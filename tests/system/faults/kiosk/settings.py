"""The shop's settings, with a server in every instance whose database derives from the project's."""

import json
import os

from tests.system.faults.shop.settings import *  # noqa: F403

SECRET_KEY = "a key for this test, with more than 32 characters"
INSTALLED_APPS = ["orbit_sdk.contrib.django", "tests.system.faults.kiosk"]
TASKS = {
    "default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": json.loads(os.environ["NODE"])}}
}
