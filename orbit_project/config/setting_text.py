"""Cleans up the text of settings as people type and save it, and shows it without the secrets in it."""

import re
from typing import Final

HIDDEN: Final = "(hidden)"
FOUND_LENGTH_MAX: Final = 120

# White space, the byte order mark, and the zero-width space that comes along when text is copied from a web page.
_PADDING: Final = re.compile(r"\A[\s\ufeff\u200b]+|[\s\ufeff\u200b]+\Z")
_URL: Final = re.compile(
    r"(?P<scheme>[\w+.-]+://)"
    r"(?:(?P<user>[^:/?#@\s]*):[^?#=]*@)?"
    r"(?P<place>(?:\[[0-9A-Fa-f:.]+\]|[\w.-]*)(?::[0-9]{1,5})?)"
    r"(?P<path>/[\w./%:-]*)?"
    r"(?P<rest>[?#][^@]*)?"
)


class InvalidValue(ValueError):
    """An error whose message tells the operator what to change. The message never contains part of the value."""


def trimmed(text: str) -> str:
    return _PADDING.sub("", text)


def unquoted(text: str) -> str:
    """The trimmed text without one pair of surrounding quotes, which `docker run --env-file` leaves in place."""
    text = trimmed(text)
    if text.startswith(("“", "\u2018")):  # Otherwise, the quotes would silently become part of a name or key.
        raise InvalidValue("Remove the curly quotes.")
    # In text such as "a","b", the outer quotes are not a pair.
    is_quoted = len(text) > 1 and text[0] + text[-1] in ('""', "''") and text[-1] not in text[1:-1]
    return trimmed(text[1:-1]) if is_quoted else text


def for_message(text: str) -> str:
    """A wrong value for an error message. It is hidden if it may contain a login or another line of a settings file."""
    if "@" in text or "=" in text:
        return HIDDEN
    return repr(text if len(text) <= FOUND_LENGTH_MAX else text[:FOUND_LENGTH_MAX] + "…")


def without_password(url: str, *, show_path: bool = True) -> str:
    """A URL without its password, query and fragment. Text whose parts cannot be told apart is hidden as a whole.

    A password that was not percent-encoded may itself contain @, so it is taken to end at the last @.
    """
    match = _URL.fullmatch(url)
    if match is None:
        return HIDDEN
    login = "" if match["user"] is None else f"{match['user']}:***@"
    path = match["path"] or ""
    if path and not show_path:
        path = "/***"
    rest = f"{match['rest'][0]}***" if match["rest"] else ""
    return f"{match['scheme']}{login}{match['place']}{path}{rest}"


def host_and_port(host: str, port: int | None) -> str:
    return (f"[{host}]" if ":" in host else host) + ("" if port is None else f":{port}")
