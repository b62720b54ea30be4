"""Settings of the project. The test that starts it names the database and the node in the environment."""

import os
from urllib.parse import unquote, urlsplit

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

SECRET_KEY = "only-for-tests"
INSTALLED_APPS = ["orbit_sdk.contrib.django", "library"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TASKS = {
    "default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "QUEUES": ["default", "mail"]},
    "immediate": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"},
    "dummy": {"BACKEND": "django.tasks.backends.dummy.DummyBackend"},
    "backport": {"BACKEND": "django_tasks.backends.immediate.ImmediateBackend"},
}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"level": {"format": "%(levelname)s %(message)s"}},
    "handlers": {"file": {"class": "logging.FileHandler", "filename": os.environ["PROJECT_LOG"], "formatter": "level"}},
    "loggers": {"django.tasks": {"handlers": ["file"], "level": "DEBUG"}},
}
