"""Recognizes the refusals of a server that is older than this SDK. The SDK has no fallback for such a server."""

from orbit_sdk.contract.version import MIN_SERVER_VERSION

UPGRADE_ADVICE = f"if the server is older than {MIN_SERVER_VERSION}, upgrade the server"
_REASONS = ("is not a known field", "is not a known parameter", "no such path", "min_server_version")


def suggests_older_server(message: str) -> bool:
    return any(reason in message for reason in _REASONS)
