"""The client address under which django-axes counts failed logins."""

from ipaddress import ip_address

from django.http import HttpRequest


def client_address(request: HttpRequest) -> str | None:
    """Returns None without an IP address, because django-axes' `inet` column on PostgreSQL refuses other text.

    All such clients therefore share one count of failed logins.
    """
    try:
        return str(ip_address(request.META.get("REMOTE_ADDR", "")))
    except ValueError:
        return None
