"""Long polls (`wait_ms`): a view never waits itself, it asks the node to hold its response back.

The current response goes out with the header `X-Orbit-Wait`, which says what to watch. A node holds it in its event
loop, where waiting costs no thread, runs the request again when something changed or time is up, and strips the header.
Under plain WSGI nobody waits: the current response is sent at once.
"""

import json
from typing import Any, Final

from django.http import HttpRequest, HttpResponse

HEADER: Final = "X-Orbit-Wait"
ENVIRON_WAIT: Final = "orbit.wait"  # on a run after a wait: the content of the header, and "final"
ENVIRON_ENABLED: Final = "orbit.long_polls"


def earlier_wait(request: HttpRequest) -> dict[str, Any]:
    """What this request asked the node to watch; empty on its first run."""
    return request.META.get(ENVIRON_WAIT) or {}


def hold(request: HttpRequest, response: HttpResponse, wait_ms: int | None, **watched: Any) -> None:
    """Asks the node to hold `response` back until `wait_ms` after the request arrived."""
    if wait_ms and request.META.get(ENVIRON_ENABLED) and not earlier_wait(request).get("final"):
        response[HEADER] = json.dumps({**watched, "wait_ms": wait_ms})
