"""The client address under which django-axes counts failed logins."""

from ipaddress import ip_address

from django.http import HttpRequest


def client_address(request: HttpRequest) -> str | None:
    """Returns the client's IP address, or None if it has none.

    django-axes stores the address in an `inet` column on PostgreSQL, which refuses any other text. All clients without
    an IP address therefore share one count of failed logins.
    """
    try:
        return str(ip_address(request.META.get("REMOTE_ADDR", "")))
    except ValueError:
        return None
