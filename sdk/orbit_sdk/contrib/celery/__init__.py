"""Replaces Celery's broker and worker in a Django project. See docs/start/from-celery.md."""

from orbit_sdk.contrib.celery.errors import Unsupported

__all__ = ["Unsupported"]
