"""Limits that the SDK checks before it sends."""

from orbit_sdk.shared.limits import *  # noqa: F403
