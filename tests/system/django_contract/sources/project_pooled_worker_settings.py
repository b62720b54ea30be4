import os
from urllib.parse import urlsplit

url = urlsplit(os.environ["PROJECT_DATABASE_URL"])
SECRET_KEY = "test"
INSTALLED_APPS = ["orbit_sdk.contrib.django", "jobs"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": url.path[1:],
        "HOST": url.hostname,
        "PORT": url.port,
        "USER": url.username,
        "PASSWORD": url.password,
        "OPTIONS": {"pool": {"min_size": 1, "max_size": 1}},
    }
}
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend"}}
