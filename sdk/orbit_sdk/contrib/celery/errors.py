"""The error for the parts of Celery that Orbit does not have."""

from orbit_sdk.errors import ConfigError


class Unsupported(ConfigError):
    """An option or a command of Celery does not work on Orbit. The message says what to do instead."""

    __module__ = "orbit_sdk.contrib.celery"  # Stored errors contain the public path.


def unsupported(feature: str, advice: str) -> Unsupported:
    return Unsupported(f"Orbit does not support {feature}. {advice}.")
