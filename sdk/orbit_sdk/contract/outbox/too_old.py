"""Recognizes a refusal by a server or relay that does not know a field or a request.

A project can be deployed before its server is upgraded. Such a row stays pending, and is never sent in a weaker form.
"""

CODE = "TOO_OLD"
UNKNOWN_FIELD = "is not a known field"
# Released servers produce these texts, so they cannot change.
_REFUSALS = {"INVALID_ARGUMENT": UNKNOWN_FIELD, "NOT_FOUND": "no such path"}


def is_too_old(code: str, message: str) -> bool:
    return code in _REFUSALS and _REFUSALS[code] in message


def explanation(message: str) -> str:
    return f"upgrade the server, and then the relay: {message}"
