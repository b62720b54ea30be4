"""Shows the text of settings without the secrets in it."""

from typing import Final
from urllib.parse import urlsplit

HIDDEN: Final = "(hidden)"


def host_and_port(host: str, port: int | None) -> str:
    """Host and port as a URL has them."""
    return (f"[{host}]" if ":" in host else host) + ("" if port is None else f":{port}")


def without_password(url: str) -> str:
    """A URL with its password replaced; text that is no URL is not shown at all, since it may be one misspelt.

    A password that should have been percent-encoded may hold any character: it ends at the last @.
    """
    try:
        if urlsplit(url).password is None:
            return url if "@" not in url else HIDDEN
    except ValueError:
        return HIDDEN
    scheme, _, rest = url.partition("//")
    return f"{scheme}//{rest.partition(':')[0]}:***@{rest.rpartition('@')[2]}"
