"""The public import path of `Relay`."""

from orbit_sdk.contrib.django.relay.relay import Relay

__all__ = ["Relay"]
