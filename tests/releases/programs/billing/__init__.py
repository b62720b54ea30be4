"""A Django project of release 1.6.0, with Celery, middleware, annotations and two databases."""

from celery import Celery

app = Celery("billing")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
