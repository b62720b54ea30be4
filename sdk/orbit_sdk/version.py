"""The SDK's version and the user agent that it sends."""

VERSION = "1.0.0"
USER_AGENT = f"orbit-sdk/{VERSION} (python)"
