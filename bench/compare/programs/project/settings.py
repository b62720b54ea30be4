"""Settings of the project. `COMPARE_APP` selects the queue."""

import os

QUEUE_APP = os.environ["COMPARE_APP"]
SLOTS = int(os.environ["COMPARE_SLOTS"])

SECRET_KEY = "a-key-that-only-benchmarks-use"
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "bench.compare.programs.project", QUEUE_APP]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.mysql",
        "NAME": os.environ["COMPARE_DATABASE"],
        "USER": "orbit",
        "HOST": "127.0.0.1",
        "PORT": os.environ["COMPARE_PORT"],
        "CONN_MAX_AGE": 600,
        "OPTIONS": {"charset": "utf8mb4"},
    }
}

BACKENDS = {
    "orbit_sdk.contrib.django": {
        "BACKEND": "orbit_sdk.contrib.django.OrbitBackend",
        "OPTIONS": {"DEFAULTS": {"retry": 3}} if os.environ["COMPARE_RETRY"] else {},
    },
    "dj_queue": {
        "BACKEND": "dj_queue.backend.DjQueueBackend",
        "QUEUES": [],
        "OPTIONS": {
            "mode": "fork",
            "workers": [{"queues": "*", "threads": SLOTS, "processes": 1, "polling_interval": 0.1}],
        },
    },
    "django_ox": {"BACKEND": "django_ox.backend.OxBackend"},
}

if QUEUE_APP == "django_q":
    Q_CLUSTER = {
        "name": "compare",
        "orm": "default",
        "workers": SLOTS,
        "timeout": 60,
        "retry": 120,
        "bulk": 10,
        "ack_failures": True,
        "max_attempts": 5,
        "log_level": "WARNING",
    }
else:
    TASKS = {"default": BACKENDS[QUEUE_APP]}
