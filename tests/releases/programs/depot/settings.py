"""The shop's settings, with the depot's tasks."""

from shop.settings import *  # noqa: F403

INSTALLED_APPS = ["orbit_sdk.contrib.django", "depot"]
