"""Recognizes a refusal whose cause is that the server or the relay does not know a field or a request.

A project's code can be deployed before its server is upgraded. An entry or command that needs the upgrade stays
pending, and a relay tries it again as after any temporary error. It is never sent in a weaker form.
"""

CODE = "TOO_OLD"  # the error code of an entry or command that waits for an upgrade
UNKNOWN_FIELD = "is not a known field"
# A part of each refusal's message, by its error code. Neither can change, because released servers produce them.
_REFUSALS = {"INVALID_ARGUMENT": UNKNOWN_FIELD, "NOT_FOUND": "no such path"}


def is_too_old(code: str, message: str) -> bool:
    return code in _REFUSALS and _REFUSALS[code] in message


def explanation(message: str) -> str:
    return f"upgrade the server, and then the relay: {message}"
