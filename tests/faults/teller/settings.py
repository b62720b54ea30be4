"""The project's settings. The run passes the database, the node and the credentials in the environment."""

import os
from urllib.parse import urlsplit

_url = urlsplit(os.environ["TELLER_DATABASE_URL"])

SECRET_KEY = "only-for-tests"
USE_TZ = True
INSTALLED_APPS = ["orbit_sdk.contrib.django", "tests.faults.teller"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": f"django.db.backends.{_url.scheme}",
        "NAME": _url.path[1:],
        "HOST": _url.hostname,
        "PORT": _url.port,
        "USER": _url.username,
        "CONN_MAX_AGE": None,
    }
}
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend"}}
