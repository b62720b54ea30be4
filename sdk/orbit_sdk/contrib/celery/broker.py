"""Tells whether a Celery app has Orbit as its broker."""

from celery import Celery

SCHEME = "orbit"


def uses_orbit(app: Celery) -> bool:
    return _is_orbit(app, app.conf.broker_write_url)


def reads_from_orbit(app: Celery) -> bool:
    return _is_orbit(app, app.conf.broker_read_url)


def _is_orbit(app: Celery, urls: object) -> bool:
    transport = app.conf.broker_transport
    if transport:
        return bool(transport == SCHEME)
    first_url = urls[0] if urls and isinstance(urls, list | tuple) else urls
    return str(first_url).startswith(f"{SCHEME}://")
