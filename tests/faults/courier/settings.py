"""The project's settings, which differ from the shop's only in the installed app."""

from tests.faults.shop.settings import *  # noqa: F403

INSTALLED_APPS = ["orbit_sdk.contrib.django", "tests.faults.courier"]
