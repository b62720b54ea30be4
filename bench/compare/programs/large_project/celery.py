"""The project's Celery app, which creates a file when its worker is ready."""

import os
from pathlib import Path

from celery import Celery, signals

app = Celery("large_project")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()


@signals.worker_ready.connect
def announce_readiness(**_: object) -> None:
    Path(os.environ["COMPARE_READY"]).touch()
