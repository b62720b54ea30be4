"""Serves the API and the admin site as plain WSGI, for granian or gunicorn.

WebSockets and long polls need Orbit's own server, `orbit_serve`.
"""

import atexit
import os
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any

from django.core.wsgi import get_wsgi_application

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "orbit_project.settings")

_django = get_wsgi_application()

from django.conf import settings  # noqa: E402  (read only after Django is set up)

from orbit_project.serving.http.client_addresses import caller  # noqa: E402
from orbit_project.serving.maintenance import COUNTING_STOP_SECONDS, counting, naming  # noqa: E402
from tasks_app.runtime.newer_schema import schema_guard  # noqa: E402


@cache
def _set_up_process() -> None:
    """Starts the threads that store task counts, and guards all transactions against a newer schema.

    The first request calls this, because threads that started on import would not survive a fork.
    """
    schema_guard.install()
    for loop in (counting(), naming()):
        loop.start()
        atexit.register(loop.stop, wait_seconds=COUNTING_STOP_SECONDS)


def application(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    """Applies Orbit's trusted proxy rules before Django, so that clients cannot spoof their address."""
    _set_up_process()
    headers = {
        "x-forwarded-for": environ.get("HTTP_X_FORWARDED_FOR", ""),
        "x-forwarded-proto": environ.get("HTTP_X_FORWARDED_PROTO", ""),
        "x-forwarded-prefix": environ.get("HTTP_X_FORWARDED_PREFIX", ""),
    }
    client = caller(
        environ.get("REMOTE_ADDR", ""),
        headers.items(),
        scheme=environ.get("wsgi.url_scheme", "http"),
        trusted_proxies=settings.ORBIT.trusted_proxies,
    )
    forwarded = {
        "REMOTE_ADDR": client.address,
        "wsgi.url_scheme": client.scheme,
        "SCRIPT_NAME": environ.get("SCRIPT_NAME") or client.prefix,
    }
    return _django({**environ, **forwarded}, start_response)
