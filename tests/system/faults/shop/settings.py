"""The project's settings. The run passes the database, the node and the credentials in the environment."""

import os
from urllib.parse import parse_qsl, urlsplit

from orbit_sdk.worker.databases import guard

guard.RESPONSE_SECONDS = int(os.environ.get("PROJECT_RESPONSE_SECONDS", guard.RESPONSE_SECONDS))

_url = urlsplit(os.environ["PROJECT_DATABASE_URL"])
_query = dict(parse_qsl(_url.query))
_options = {"ssl_mode": "VERIFY_IDENTITY", "ssl": {"ca": _query["ssl_ca"]}} if "ssl_ca" in _query else _query

SECRET_KEY = "only-for-tests"
USE_TZ = True
INSTALLED_APPS = ["orbit_sdk.contrib.django", "tests.system.faults.shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": f"django.db.backends.{_url.scheme}",
        "NAME": _url.path[1:],
        "HOST": _url.hostname,
        "PORT": _url.port,
        "USER": _url.username,
        "CONN_MAX_AGE": None,
        "OPTIONS": _options,
    }
}
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend"}}
