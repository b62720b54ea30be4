"""Settings of the project. The test that starts it names the database and the node in the environment."""

import os
from urllib.parse import unquote, urlsplit

import django

_url = urlsplit(os.environ["PROJECT_DATABASE_URL"])
if _url.scheme == "mysql":
    import pymysql

    pymysql.install_as_MySQLdb()

if _url.scheme == "sqlite":
    _options = {"timeout": 30, "transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL"}
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": _url.path[1:], "OPTIONS": _options}}
else:
    DATABASES = {
        "default": {
            "ENGINE": f"django.db.backends.{_url.scheme}",
            "NAME": _url.path[1:],
            "HOST": _url.hostname,
            "PORT": _url.port,
            "USER": _url.username,
            "PASSWORD": unquote(_url.password or ""),
        }
    }

TASKS_PACKAGE = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
SECRET_KEY = "only-for-tests"
INSTALLED_APPS = ["orbit_sdk.contrib.django", "library"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TASKS = {
    "default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "QUEUES": ["default", "mail"]},
    "immediate": {"BACKEND": f"{TASKS_PACKAGE}.backends.immediate.ImmediateBackend"},
    "dummy": {"BACKEND": f"{TASKS_PACKAGE}.backends.dummy.DummyBackend"},
    "backport": {"BACKEND": "django_tasks.backends.immediate.ImmediateBackend"},
}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"level": {"format": "%(levelname)s %(message)s"}},
    "handlers": {"file": {"class": "logging.FileHandler", "filename": os.environ["PROJECT_LOG"], "formatter": "level"}},
    "loggers": {TASKS_PACKAGE: {"handlers": ["file"], "level": "DEBUG"}},
}
