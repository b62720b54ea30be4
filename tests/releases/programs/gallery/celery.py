"""The project's Celery app."""

from celery import Celery

app = Celery("gallery")
app.config_from_object("django.conf:settings", namespace="CELERY")
