# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401
import os
import time
from datetime import timedelta
from pathlib import Path
from celery import signals
from orbit_sdk.contrib.celery.models import Delivery


@signals.beat_init.connect
def make_due(sender, **kwargs):
    name = os.environ["RUN"]
    if not Path(f"{name}.go").exists():
        sender.scheduler.schedule[name].last_run_at -= timedelta(days=1)
    Path(f"{name}.ready").touch()
    while not Path(f"{name}.go").exists():
        time.sleep(0.05)


@signals.worker_ready.connect
def announce(**kwargs):
    Path(os.environ["RUN"] + ".working").touch()


@signals.after_task_publish.connect
def note(sender, **kwargs):
    Path(f"{sender}.sent").touch()
