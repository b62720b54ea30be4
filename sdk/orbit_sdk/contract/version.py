"""The version of the server and the SDK, and what the SDK derives from it."""

VERSION = "2.1.0"
MIN_SERVER_VERSION = ".".join(VERSION.split(".")[:2])  # A patch release needs no newer server.
USER_AGENT = f"orbit-sdk/{VERSION} (python)"
