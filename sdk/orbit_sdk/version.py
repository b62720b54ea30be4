"""The SDK's version and the user agent that it sends."""

from orbit_sdk.shared.version import VERSION as VERSION

USER_AGENT = f"orbit-sdk/{VERSION} (python; references)"
