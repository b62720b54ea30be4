"""Tells whether a Celery app has Orbit as its broker."""

from celery import Celery

SCHEME = "orbit"


def uses_orbit(app: Celery) -> bool:
    return _is_orbit(app, app.conf.broker_write_url)


def reads_from_orbit(app: Celery) -> bool:
    return _is_orbit(app, app.conf.broker_read_url)


def _is_orbit(app: Celery, urls: object) -> bool:
    """Celery takes a list of URLs for failover, and `broker_transport` overrides their scheme."""
    first = urls[0] if urls and isinstance(urls, list | tuple) else urls
    transport = app.conf.broker_transport
    return bool(transport == SCHEME) if transport else str(first).startswith(f"{SCHEME}://")
