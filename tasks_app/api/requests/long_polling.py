"""Implements long polling (`wait_ms`). A view never blocks: it asks the node to delay its response.

The view returns the current response with the header `X-Orbit-Wait`, which specifies what to watch. The node holds the
response in its event loop, where waiting needs no thread. It runs the request again after a change or a timeout, and
strips the header. Under plain WSGI, the current response is sent immediately.
"""

import json
from typing import Any, Final

from django.http import HttpRequest, HttpResponse

HEADER: Final = "X-Orbit-Wait"
ENVIRON_WAIT: Final = "orbit.wait"  # on a run after a wait: the content of the header, and "final"
ENVIRON_ENABLED: Final = "orbit.long_polls"


def earlier_wait(request: HttpRequest) -> dict[str, Any]:
    """Returns what this request asked the node to watch, or nothing on its first run."""
    return request.META.get(ENVIRON_WAIT) or {}


def hold(request: HttpRequest, response: HttpResponse, wait_ms: int | None, **watched: Any) -> None:
    """Asks the server to delay `response` until `watched` changes, or until `wait_ms` after the request arrived."""
    if wait_ms and request.META.get(ENVIRON_ENABLED) and not earlier_wait(request).get("final"):
        response[HEADER] = json.dumps({**watched, "wait_ms": wait_ms})
