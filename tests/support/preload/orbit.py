"""Sets Django up and imports Orbit with placeholder settings; a fork then calls `adopt_settings`."""

import gc
import importlib
import os

import django
from django.conf import settings
from django.db import connections
from django.db.migrations.loader import MigrationLoader

from tests.support.preload import libraries  # noqa: F401

MODULES = ("orbit_project.urls", "tasks_app.runtime.readiness", "workers_app.hub", "lifecycle_app.node_part")
# Read while Django is set up, and read again by a fork.
READ_AGAIN = {"DATABASES", "LOGGING"}


def adopt_settings() -> bool:
    """Replaces the settings by those of the environment; False if the imported code depends on one that differs."""
    os.environ["DJANGO_SETTINGS_MODULE"] = "orbit_project.settings"
    module = importlib.reload(importlib.import_module("orbit_project.settings"))
    changed = {name: value for name, value in vars(module).items() if name.isupper() and value != _placeholders[name]}
    if changed.keys() & _read - READ_AGAIN:
        return False
    for name, value in changed.items():
        setattr(settings, name, value)
    del connections["default"]
    connections.settings = connections.configure_settings(settings.DATABASES)
    importlib.reload(importlib.import_module("tasks_app.databases.crash_points"))  # armed by the environment
    return True


os.environ.clear()
os.environ["DJANGO_SETTINGS_MODULE"] = "orbit_project.settings"
os.environ["ORBIT_SECRET_KEY"] = "a-key-that-only-servers-under-test-use"
os.environ["ORBIT_DATABASE_URL"] = "sqlite:///never-opened.sqlite3"
django.setup()
for name in MODULES:
    importlib.import_module(name)
MigrationLoader(None)
_placeholders = dict(vars(importlib.import_module("orbit_project.settings")))
_read = set(vars(settings))  # Django keeps there every setting that was asked for
gc.freeze()
