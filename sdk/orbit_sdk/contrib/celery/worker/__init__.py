"""Runs Celery tasks in `celery worker` and `manage.py orbit`."""
