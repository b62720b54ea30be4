"""The SDK's version and the user agent that it sends."""

VERSION = "1.0.0"
# "references" distinguishes this SDK from earlier ones with the same version, for which nodes resolve no references.
USER_AGENT = f"orbit-sdk/{VERSION} (python; references)"
