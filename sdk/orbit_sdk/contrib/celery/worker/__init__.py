"""Runs Celery tasks in `manage.py orbit`."""
