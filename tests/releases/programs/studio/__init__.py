"""A Django project whose worker keeps running while Orbit's files are replaced."""

from celery import Celery

app = Celery("studio")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
