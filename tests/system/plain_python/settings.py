"""The settings of the project whose workflows are generated. `__main__` provides the directory of its database."""

import os
from pathlib import Path

SECRET_KEY = "only for tests"
USE_TZ = True
INSTALLED_APPS = ["orbit_sdk.contrib.django", "orbit_sdk.contrib.celery"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": Path(os.environ["PLAIN_PYTHON_DIRECTORY"], "project.sqlite3"),
        "OPTIONS": {
            "timeout": 60,
            "transaction_mode": "IMMEDIATE",
            "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF",
        },
    }
}
TASKS = {
    "default": {
        "BACKEND": "orbit_sdk.contrib.django.OrbitBackend",
        "OPTIONS": {
            "CURRENT_TENANT": "tests.system.plain_python.tenants.current_tenant",
            "MIDDLEWARE": ["tests.system.plain_python.tenants.task_middleware"],
        },
    }
}
