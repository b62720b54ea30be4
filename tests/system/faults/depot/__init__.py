"""A small Django project that sends Celery tasks during the fault run. `depot_processes` starts it."""

from celery import Celery

app = Celery("depot", include=["tests.system.faults.depot.tasks"])
app.config_from_object("django.conf:settings", namespace="CELERY")
app.set_default()
