"""Tells whether a Celery app has Orbit as its broker."""

from celery import Celery

SCHEME = "orbit"


def uses_orbit(app: Celery) -> bool:
    return str(app.conf.broker_write_url).startswith(f"{SCHEME}://")
