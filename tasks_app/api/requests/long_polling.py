"""Implements long polling (`wait_ms`). A view never blocks: it asks the server to delay its response.

The view returns the current response with the header `X-Orbit-Wait`, which specifies what to watch. The server keeps
the response in its event loop, where waiting needs no thread. After a change or a timeout, the server runs the request
again. The header never reaches the client. Under plain WSGI, the current response is sent immediately.
"""

import json
from typing import Any, Final

from django.http import HttpRequest, HttpResponse

HEADER: Final = "X-Orbit-Wait"
# When the server runs a request again, this key of `request.META` has the content of the earlier run's header. Its
# added member "final" is true if the view must not ask for another wait.
ENVIRON_WAIT: Final = "orbit.wait"
ENVIRON_ENABLED: Final = "orbit.long_polls"  # set in `request.META` by a server that can delay responses


def earlier_wait(request: HttpRequest) -> dict[str, Any]:
    return request.META.get(ENVIRON_WAIT) or {}


def delay_response(request: HttpRequest, response: HttpResponse, wait_ms: int | None, **watched: Any) -> None:
    """Asks for a delay until `watched` changes, or until `wait_ms` after the request arrived."""
    if wait_ms and request.META.get(ENVIRON_ENABLED) and not earlier_wait(request).get("final"):
        response[HEADER] = json.dumps({**watched, "wait_ms": wait_ms})
