"""The settings of a Django project whose `"NODE": {}` leads to the database in `ORBIT_DATABASE_URL`."""

import os

from orbit_project.config.database_urls import parse_database_url

_url = parse_database_url(os.environ["ORBIT_DATABASE_URL"])

SECRET_KEY = os.environ["ORBIT_SECRET_KEY"]
ALLOWED_HOSTS = ["testserver"]
ROOT_URLCONF = "bench.admin_pages.project_urls"
STATIC_URL = "/static/"
INSTALLED_APPS = [
    *(f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "sessions", "messages")),
    "orbit_sdk.contrib.django",
    "orbit_sdk.contrib.celery",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]
DATABASES = {
    "default": {
        "ENGINE": f"django.db.backends.{_url.engine}",
        "NAME": _url.name if _url.engine == "postgresql" else _url.name.removesuffix("_orbit"),
        "USER": _url.user,
        "PASSWORD": _url.password,
        "HOST": _url.host,
        "PORT": _url.port,
    }
}
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": {}}}}
