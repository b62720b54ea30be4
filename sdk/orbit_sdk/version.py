"""The SDK's version, the oldest server that it works with, and the user agent that it sends."""

from orbit_sdk.shared.version import VERSION as VERSION

MIN_SERVER_VERSION = ".".join(VERSION.split(".")[:2])  # A patch release needs no newer server.
USER_AGENT = f"orbit-sdk/{VERSION} (python; references)"
