"""Checks the host name under which a client calls the API.

By default, nginx replaces `Host` with the server's internal name. The SDK therefore repeats the host of its URL in
`Orbit-Host`. A request is accepted if either header names an allowed host. This weakens nothing, as any caller can set
`Host` too. Only the API reads `Orbit-Host`, because the API builds no links from the host and accepts no cookies.
"""

from django.conf import settings
from django.http.request import split_domain_port, validate_host

HEADER = "Orbit-Host"
_RULE = (
    "is not an allowed host of this service. Add the host of the client's URL to ORBIT_ALLOWED_HOSTS, "
    "and make a proxy pass it on (in nginx: proxy_set_header Host $http_host)"
)
REFUSAL = f"the Host header {_RULE}"  # A response to an unknown caller does not repeat the header.
_SHOWN_CHARACTERS_MAX = 260


def is_allowed(host: str) -> bool:
    domain, _ = split_domain_port(host)
    return bool(domain) and validate_host(domain, settings.ALLOWED_HOSTS)


def refusal(host: str) -> str:
    """Like `REFUSAL`, but names the host. Use it only for authenticated workers and for the log."""
    shown = ascii(host) if len(host) <= _SHOWN_CHARACTERS_MAX else f"of {len(host)} characters"
    return f"the Host header {shown} {_RULE}"
