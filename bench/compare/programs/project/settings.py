"""Settings of the project. `COMPARE_APP` selects the queue."""

import json
import os

from bench.compare.programs import fleet

QUEUE_APP = os.environ["COMPARE_APP"]
SLOTS = int(os.environ["COMPARE_SLOTS"])
ENGINE = os.environ["COMPARE_ENGINE"]
IS_ORBIT_DJANGO = QUEUE_APP == "orbit_sdk.contrib.django"

SECRET_KEY = "a-long-key-that-only-benchmarks-ever-use"
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "bench.compare.programs.project", QUEUE_APP]
DATABASES: dict[str, dict[str, object]] = {
    "default": {
        "ENGINE": "django.db.backends.postgresql" if ENGINE == "postgres" else "django.db.backends.mysql",
        "NAME": os.environ["COMPARE_DATABASE"],
        "USER": "orbit",
        "HOST": "127.0.0.1",
        "PORT": os.environ["COMPARE_PORT"],
        "CONN_MAX_AGE": 600,
        "OPTIONS": {} if ENGINE == "postgres" else {"charset": "utf8mb4"},
    }
}
if ENGINE == "sqlite":
    DATABASES["default"] |= {
        "ENGINE": "django.db.backends.sqlite3",
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 20},
    }
if fleet.NAMES and QUEUE_APP.startswith("orbit_sdk"):
    fleet.slow_down_prefetching()

BACKENDS = {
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
        "save_limit": 0,  # Like the others, it keeps every result.
        "recycle": 1_000_000,  # Like the others, it keeps its processes and polls ten times a second.
        "poll": 0.1,
        "log_level": "WARNING",
    }
elif IS_ORBIT_DJANGO:
    fleet_options = json.loads(os.environ.get("COMPARE_OPTIONS", "{}"))
    TASKS: dict[str, object] = {
        "default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": {}, **fleet_options}}
    }
elif QUEUE_APP == "orbit_sdk.contrib.celery":
    INSTALLED_APPS.append("orbit_sdk.contrib.django")
    options = {"CELERY_APP": "bench.compare.programs.project.celery", "NODE": {}}
    TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": options}}
elif QUEUE_APP == "celery":
    INSTALLED_APPS.remove(QUEUE_APP)
elif QUEUE_APP in BACKENDS:
    TASKS = {"default": BACKENDS[QUEUE_APP]}
