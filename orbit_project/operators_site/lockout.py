"""The client address under which django-axes counts failed logins."""

from ipaddress import ip_address

from django.http import HttpRequest


def client_address(request: HttpRequest) -> str | None:
    """Returns the client's IP address, or None if it has none.

    Clients without one share a count, because PostgreSQL's `inet` column refuses other text.
    """
    try:
        return str(ip_address(request.META.get("REMOTE_ADDR", "")))
    except ValueError:
        return None
