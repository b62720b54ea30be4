"""Explains responses that point to a wrong server URL, for clients, workers and `orbit doctor` alike."""

from collections.abc import Mapping
from urllib.parse import parse_qs, urljoin, urlsplit

_ADVICE = "use the base URL of Orbit's server, such as http://127.0.0.1:8080"


def explain_response(url: str, status: int, headers: Mapping[str, str]) -> str | None:
    """Name the likely mistake in the base URL, given a response that is not the API's. Header names are lower case."""
    if status >= 500:
        return None
    if mistake := explain_path(url):
        return mistake
    if 300 <= status < 400 and "location" in headers:
        return _explain_redirect(url, headers["location"])
    if status in (200, 404) and headers.get("content-type", "").startswith("text/html"):
        return f"the URL leads to a web page instead of Orbit's API; {_ADVICE}"
    return None


def explain_path(url: str) -> str | None:
    """Call this only after a request has failed, because any path can be valid as a proxy's prefix."""
    segments = urlsplit(url).path.rstrip("/").split("/")
    if "admin" in segments:
        return f"the URL is that of the admin site; {_ADVICE}, without /admin"
    if segments[-1] == "v1":
        return f"the URL ends with /v1, which the SDK adds itself; {_ADVICE}"
    return None


def is_login_page(url: str) -> bool:
    """Whether the URL has the parameter that Django adds when it redirects to a login page."""
    return "next" in parse_qs(urlsplit(url).query)


def _explain_redirect(url: str, location: str) -> str:
    try:
        base, target = urlsplit(url), urlsplit(urljoin(url, location))
    except ValueError:
        return f"the URL redirects to an invalid address; {_ADVICE}"
    # The user and the query are left out, because they can hold secrets.
    origin = f"{target.scheme}://{target.netloc.rpartition('@')[2]}" if target.netloc else ""
    if is_login_page(location):
        return f"the URL redirects to the login page {origin}{target.path}, as the admin site does; {_ADVICE}"
    if (base.scheme, target.scheme) == ("http", "https") and base.hostname == target.hostname:
        return f"the URL redirects to HTTPS; use {origin}{base.path} as the server's URL"
    return f"the URL redirects to {origin}{target.path}; use a URL at which Orbit's server responds without a redirect"
