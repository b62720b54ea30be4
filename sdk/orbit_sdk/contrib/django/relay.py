"""The public import path of `Relay`."""

from orbit_sdk.contrib.django.outbox.relay.relay import Relay

__all__ = ["Relay"]
